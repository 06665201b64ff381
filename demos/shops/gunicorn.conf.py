"""gunicorn reads this file in its master, so each worker inherits the import."""

import meshcache.apps
import meshcache.integrations.django  # noqa: F401
