"""What the commands of a migration share."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management import BaseCommand, CommandError

from meshcache.integrations.migration.django_backend import find_targets
from meshcache.integrations.migration.stages import Refused


class MigrationCommand(BaseCommand):
    """Runs a `module` of the migration, which has `run` and `FLAGS`."""

    module: Any

    def check(self, *_: Any, **__: Any) -> None:
        """Run no system checks, because their calls would count as the site's."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the arguments."""
        parser.add_argument("alias", nargs="*", help="By default, all that migrate.")
        for name, text in self.module.FLAGS.items():
            parser.add_argument(f"--{name}", action="store_true", help=text)

    def handle(self, *, alias: list[str], **options: Any) -> None:
        """Run the command."""
        flags = {name: options[name] for name in self.module.FLAGS}
        try:
            self.module.run(find_targets(alias), self._print, **flags)
        except Refused as error:
            raise CommandError(str(error)) from None

    def _print(self, line: str) -> None:
        self.stdout.write(f"{line}\n")
        self.stdout.flush()
