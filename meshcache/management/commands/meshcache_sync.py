"""`manage.py meshcache_sync`."""

from meshcache.integrations.migration import sync
from meshcache.management.commands._base import MigrationCommand


class Command(MigrationCommand):
    """Makes Redis and meshcache equal."""

    help, module = sync.HELP, sync
