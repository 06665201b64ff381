"""Loads for callers on other hosts."""
