"""gunicorn reads this file in its master, so each worker inherits the import."""

import meshcache  # noqa: F401
