"""The shared state with which a host recovers from failures between hosts."""
