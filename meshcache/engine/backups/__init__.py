"""Keeping a replica of each partition on a second host."""
