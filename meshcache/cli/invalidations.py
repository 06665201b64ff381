"""The invalidations command, which says what ends the results of each function."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final

import click

from meshcache.cli.options import join_options, json_option
from meshcache.cli.output import escape, print_records, warn_of_silent_hosts
from meshcache.cli.session import open_observer
from meshcache.host.counters import MAX_DEPENDENCIES
from meshcache.model import Member, NodeId
from meshcache.runtime.metrics.dependencies import (
    collect_host_rows,
    describe_cause,
    summarize_dependencies,
)
from meshcache.runtime.sources import Kind

_COUNTER_ADVICE: Final = (
    "A write that comes with each read, such as a count of views, invalidates even the "
    "results of its own row. If they may show an old count, make that write in `with "
    "meshcache.untracked(writes=True):`."
)
_ROWS_ADVICE: Final = (
    "Any write to a table invalidates all results that have read it. With "
    "@depends_on(rows=True) on the function that runs the query, it invalidates only "
    "those of the changed rows."
)
_KEYS_ADVICE: Final = (
    "A function follows the keys that it reads, unless it reads them in `with "
    "meshcache.untracked():`."
)
_ADVICE: Final = {
    Kind.TABLE: (_ROWS_ADVICE, _COUNTER_ADVICE),
    Kind.ARGUMENTS: (_COUNTER_ADVICE,),
    Kind.KEY: (_KEYS_ADVICE,),
}


def summarize_reports(
    members: Iterable[Member], reports: Mapping[NodeId, Mapping[str, Any]]
) -> dict[str, Any]:
    """Return `summarize_dependencies` for the whole cluster."""
    return summarize_dependencies(collect_host_rows(members, reports).values())


@click.command(short_help="Show which writes and calls end each function's results.")
@click.argument("function", default="")
@join_options
@json_option
def invalidations(*, function: str, as_json: bool, **options: Any) -> None:
    """Show what ends the results of memoized functions, and so lowers their hits.

    It lists how many results each function has lost to writes to a table, to keys,
    inner calls, tags and clears; how often each table was written, and which functions
    read it; and each function's scopes. FUNCTION is any part of a function's name.

    The figures are totals since each host started. To measure one action, run the
    command before and after it. Each process follows its newest 4,096 results, so a
    function may have lost more. Each lost result counts once.

    The JSON has `losses`, each with its `function`, the `kind` and `name` of a cause,
    and the lost `results`; `tables`, each with its `table`, `invalidations` and
    `functions`; `scopes`, each with its `function` and `scopes`; and `is_cut`.
    """
    with open_observer(**options) as observer:
        reports, members = observer.reports(), observer.members()
    warn_of_silent_hosts(members, reports)
    summary = summarize_reports(members, reports)
    if function:
        summary = _select_function(summary, function)
    if as_json:
        click.echo(json.dumps(summary))
        return
    if not (summary["losses"] or summary["tables"] or summary["scopes"]):
        which = f"with {function!r} in its name " if function else ""
        click.echo(
            f"No function {escape(which)}has read a table, an inner call or a scope. "
            "`meshcache caches` shows the other reasons for misses."
        )
        return
    _print_losses([loss for loss in summary["losses"] if loss["results"]])
    _print_tables(summary["tables"])
    _print_scopes(summary["scopes"])
    if summary["is_cut"]:
        click.echo(f"\nThese lists are cut: a host keeps {MAX_DEPENDENCIES:,} rows.")


def _select_function(summary: dict[str, Any], part: str) -> dict[str, Any]:
    tables = summary["tables"]
    return summary | {
        "losses": [each for each in summary["losses"] if part in each["function"]],
        "tables": [t for t in tables if any(part in name for name in t["functions"])],
        "scopes": [each for each in summary["scopes"] if part in each["function"]],
    }


def _print_losses(losses: list[dict[str, Any]]) -> None:
    if not losses:
        click.echo("No result has been invalidated.")
        return
    rows = [
        {
            "function": loss["function"],
            "results_lost": f"{loss['results']:,}",
            "ended_by": describe_cause(loss),
        }
        for loss in losses
    ]
    print_records(rows, "", as_json=False)
    advice = (text for loss in losses for text in _ADVICE.get(loss["kind"], ()))
    for text in dict.fromkeys(advice):
        click.echo(f"\n{text}")


def _print_tables(tables: list[dict[str, Any]]) -> None:
    rows = [
        {
            "table": table["table"],
            "invalidations": f"{table['invalidations']:,}",
            "read_by": ", ".join(table["functions"]) or None,
        }
        for table in tables
    ]
    _print_section(rows)


def _print_scopes(scopes: list[dict[str, Any]]) -> None:
    _print_section([each | {"scopes": ", ".join(each["scopes"])} for each in scopes])


def _print_section(rows: list[dict[str, Any]]) -> None:
    if rows:
        click.echo()
        print_records(rows, "", as_json=False)


COMMANDS: Final = (invalidations,)
