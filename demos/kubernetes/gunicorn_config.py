"""Settings for gunicorn."""

import meshcache


def post_fork(_server: object, _worker: object) -> None:
    """Start the node before the application is imported, so a reload moves no data."""
    meshcache.start()
