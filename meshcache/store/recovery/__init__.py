"""What a host remembers in shared memory to recover from failures between hosts."""
