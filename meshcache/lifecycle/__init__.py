"""A node's life: its start, its threads, forks and shutdown."""
