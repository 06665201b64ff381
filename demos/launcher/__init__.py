"""Run an application in several processes and observe their cluster."""
