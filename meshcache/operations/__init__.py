"""The cache operations, each written once for both threads and tasks."""
