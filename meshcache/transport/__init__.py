"""Transports: TCP for requests, ZeroMQ for control, and a simulated network."""
