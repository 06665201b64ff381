"""The files, locks and memory that the processes of a host share."""
