"""`manage.py meshcache_report`."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management import BaseCommand, CommandError

from meshcache.integrations.migration import report
from meshcache.integrations.migration.django_backend import find_targets
from meshcache.integrations.migration.stages import Refused


class Command(BaseCommand):
    """Reports on Redis and meshcache, and on the next step."""

    help = report.HELP

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the arguments."""
        parser.add_argument("alias", nargs="*", help="By default, all that migrate.")
        parser.add_argument("--back", action="store_true", help=report.BACK_HELP)
        parser.add_argument("--reset", action="store_true", help=report.RESET_HELP)

    def handle(self, *, alias: list[str], back: bool, reset: bool, **_: Any) -> None:
        """Run the command."""
        try:
            report.run_report(find_targets(alias), self._print, back=back, reset=reset)
        except Refused as error:
            raise CommandError(str(error)) from None

    def _print(self, line: str) -> None:
        self.stdout.write(f"{line}\n")
        self.stdout.flush()
