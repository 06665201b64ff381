"""gunicorn reads this file in its master, so each worker inherits the imports."""

import meshcache.preload  # noqa: F401
