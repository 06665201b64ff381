"""`manage.py meshcache_sync`."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management import BaseCommand, CommandError

from meshcache.integrations.migration import sync
from meshcache.integrations.migration.django_backend import find_targets
from meshcache.integrations.migration.stages import Refused


class Command(BaseCommand):
    """Makes Redis and meshcache equal."""

    help = sync.HELP

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the arguments."""
        parser.add_argument("alias", nargs="*", help="By default, all that migrate.")
        parser.add_argument("--check", action="store_true", help=sync.CHECK_HELP)
        parser.add_argument("--force", action="store_true", help=sync.FORCE_HELP)

    def handle(self, *, alias: list[str], check: bool, force: bool, **_: Any) -> None:
        """Run the command."""
        try:
            sync.run_sync(find_targets(alias), self._print, check=check, force=force)
        except Refused as error:
            raise CommandError(str(error)) from None

    def _print(self, line: str) -> None:
        self.stdout.write(f"{line}\n")
        self.stdout.flush()
