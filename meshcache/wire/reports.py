"""Messages with which monitoring tools query a member."""

from __future__ import annotations

from typing import Final, NamedTuple, TypeAlias

from meshcache.wire.fields import U64, Blob


class GetReport(NamedTuple):
    """Requests a member's statistics and hottest keys. Answered by `Report`."""

    rid: U64
    epoch: U64


class Report(NamedTuple):
    """The reply to `GetReport`: JSON in the format of `lifecycle.stats.report`."""

    rid: U64
    body: Blob


Reporting: TypeAlias = GetReport | Report

REPORTS: Final[dict[int, type[Reporting]]] = {27: GetReport, 43: Report}
