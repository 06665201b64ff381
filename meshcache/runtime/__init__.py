"""What operations use of a running node: its store, client, loaders and counters."""
