"""Commands for trying meshcache out: demo and bench."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from runpy import run_path
from typing import Final

import click

from meshcache.cli.options import (
    json_option,
)

_PACKAGE: Final = Path(__file__).resolve().parents[1]


@click.command(add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def demo(arguments: tuple[str, ...]) -> None:
    """Run the demo; `meshcache demo --help` shows its own options."""
    # In a wheel the demos are within the package, in a checkout next to it.
    launchers = [root / "demos" / "launch.py" for root in (_PACKAGE, _PACKAGE.parent)]
    launcher = next(filter(Path.is_file, launchers), None)
    if launcher is None:
        raise click.ClickException(
            "this installation has no demos; reinstall meshcache from a wheel, or run "
            "this command in a source checkout"
        )
    sys.exit(run_path(str(launcher))["main"](list(arguments)))


@click.command(short_help="Run the benchmarks of a source checkout.")
@click.argument("names", nargs=-1)
@click.option("--quick", is_flag=True, help="Run each benchmark for a few seconds.")
@json_option
def bench(*, names: tuple[str, ...], quick: bool, as_json: bool) -> None:
    """Run all benchmarks of a source checkout, or only NAMES, as in `bench reads`."""
    folder = _PACKAGE.parent / "tests" / "benchmarks"
    files = sorted(folder.glob("bench_*.py"))
    known = {file.stem.removeprefix("bench_"): file for file in files}
    if not known:
        raise click.ClickException(
            "the benchmarks are in the source checkout, not in the package; clone the "
            "repository, install it with its [bench] extra and run this command there"
        )
    if unknown := sorted(set(names) - set(known)):
        raise click.UsageError(
            f"unknown benchmark {unknown[0]!r}; choose from {', '.join(known)}"
        )
    flags = [*["--quick"] * quick, *["--json"] * as_json]
    path = [str(_PACKAGE.parent), *filter(None, [os.environ.get("PYTHONPATH")])]
    for name in names or known:
        if not as_json:
            click.secho(f"--- {name}", bold=True)
        done = subprocess.run(  # noqa: S603 - our own file, by this interpreter
            [sys.executable, str(known[name]), *flags],
            env=os.environ | {"PYTHONPATH": os.pathsep.join(path)},
            check=False,
        )
        if done.returncode:
            raise click.ClickException(
                f"the benchmark {name!r} exited with code {done.returncode}; "
                "see its output above"
            )


COMMANDS: Final = demo, bench
