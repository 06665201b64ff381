"""Cluster membership and failure detection: SWIM with Lifeguard, without I/O.

`machine.Swim` is the entry point.
"""
