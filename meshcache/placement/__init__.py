"""The assignment of partitions to hosts.

Nodes do not negotiate: each computes the same table from the same members.
"""
