"""The gunicorn hook that docs/how-to/deploy.md recommends."""

import meshcache


def post_fork(_server, _worker):
    meshcache.start()
