"""Compatibility with peers of wire revision 0 (commit 164860c)."""
