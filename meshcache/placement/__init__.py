"""The assignment of partitions to hosts.

Processes do not negotiate: each computes the same table from the same members.
"""
