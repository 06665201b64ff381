"""gunicorn reads this file in its master, so each worker inherits the imports."""

import meshcache.apps
import meshcache.integrations.django
import meshcache.preload  # noqa: F401
