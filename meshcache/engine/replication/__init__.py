"""Transfer partitions between hosts: handovers, backups and merges."""
