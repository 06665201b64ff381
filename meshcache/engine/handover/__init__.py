"""Moving partitions and their entries between hosts."""
