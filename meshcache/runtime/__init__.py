"""A node's threads and lifecycle: startup, I/O, fork and shutdown."""
