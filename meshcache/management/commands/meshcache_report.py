"""`manage.py meshcache_report`."""

from meshcache.integrations.migration import report
from meshcache.management.commands._base import MigrationCommand


class Command(MigrationCommand):
    """Reports on Redis and meshcache, and on the next step."""

    help, module = report.HELP, report
