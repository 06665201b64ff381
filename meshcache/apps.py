"""The Django app: add `"meshcache"` to `INSTALLED_APPS`.

Django imports a cache backend on its first use, which in a new or quiet worker may be
much later. Until then that worker could not serve its host's entries to other hosts.
"""

from __future__ import annotations

from django.apps import AppConfig
from django.conf import settings
from django.core import checks

from meshcache.integrations.django_checks import (
    check_migrating_aliases,
    check_session_backups,
    check_unread_settings,
    log_unread_settings,
)
from meshcache.integrations.django_options import open_reserving_caches
from meshcache.lifecycle.default import start_with_worker


class MeshCacheConfig(AppConfig):
    """Starts the node with each worker of a server, but not in management commands."""

    name = "meshcache"

    def ready(self) -> None:
        """Declare the caches to the host, and register the system checks."""
        checks.register(check_session_backups, checks.Tags.caches)
        checks.register(check_migrating_aliases, checks.Tags.caches)
        checks.register(check_unread_settings, checks.Tags.caches)
        log_unread_settings()
        open_reserving_caches(settings.CACHES)
        start_with_worker()
