"""Serving requests, selecting upstreams, and control calls between nodes."""
