"""The root command, and the options that subcommands share."""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import version
from typing import Any, Final, TypeAlias, final

import click

from meshcache.cli.output import escape
from meshcache.config.system import IS_POSIX
from meshcache.config.units import seconds
from meshcache.errors import ConfigError, MeshCacheError
from meshcache.lifecycle.runners import describe_extension

Command: TypeAlias = Callable[..., None]

_MIN_TIMEOUT: Final = 0.1
_MAX_TIMEOUT: Final = 3600.0


@final
class _Group(click.Group):
    """A command group that reports errors in one line, without a traceback."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except ConfigError as error:
            raise click.UsageError(escape(str(error))) from error
        except MeshCacheError as error:
            raise click.ClickException(escape(str(error))) from error


def _print_version(context: click.Context, _option: object, wanted: object) -> None:
    if wanted and not context.resilient_parsing:
        click.echo(f"{context.info_name}, version {version('meshcache')}")
        if note := describe_extension():
            click.echo(note)
        context.exit()


@click.group(cls=_Group, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Show the version and exit.",
)
def main() -> None:
    """Inspect, check and repair a meshcache cluster.

    The secret, and any setting without an option, is read from MESHCACHE_* environment
    variables. Run this command with the same variables as your application.
    """


def add_command(command: click.Command) -> None:
    """Add a subcommand. On Windows, one that needs other processes only says so."""
    if not IS_POSIX and command.name != "metrics":
        command.callback = _ask_for_wsl
    main.add_command(command)


def _ask_for_wsl(**_options: object) -> None:
    raise click.ClickException(
        "this command needs WSL, because processes share no cache on Windows"
    )


def combine_options(
    *options: Callable[[Command], Command],
) -> Callable[[Command], Command]:
    """Return one decorator that applies all *options*."""

    def add(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return add


def _parse_timeout(_context: click.Context, _option: object, text: str) -> float:
    try:
        timeout = seconds(text)
    except ValueError as error:
        raise click.BadParameter(f"{text!r} is {error}") from error
    if not _MIN_TIMEOUT <= timeout <= _MAX_TIMEOUT:
        raise click.BadParameter(f"{text!r} is not between 100ms and 1h")
    return timeout


cluster_options = combine_options(
    click.option(
        "--cluster",
        metavar="NAME",
        help="Name of the cluster.  [env: MESHCACHE_CLUSTER]",
    ),
    click.option(
        "--seed",
        "seeds",
        multiple=True,
        metavar="HOST:PORT",
        help="A node to contact; can be repeated. Not needed on a single host.",
    ),
)
join_options = combine_options(
    cluster_options,
    click.option(
        "--timeout",
        default="5s",
        show_default=True,
        metavar="DURATION",
        callback=_parse_timeout,
        help="How long to wait for the cluster.",
    ),
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
