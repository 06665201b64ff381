"""Reads SQL, for both ORMs."""
