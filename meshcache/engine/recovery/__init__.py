"""Decide whether a host that was paused or has restarted may serve its entries."""
