"""The two ends of the replication stream, which handovers and backups share."""
