"""The wire protocol: the messages between nodes, and their encoding.

Input is never trusted. Bytes from a peer become a message or a `RemoteProtocolError`,
in memory bounded by the size of the frame.
"""
