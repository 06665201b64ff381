"""A node's behaviour towards other hosts, as a state machine without I/O."""
