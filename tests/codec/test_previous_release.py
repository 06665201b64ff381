"""The previous release reads a value of the checkout as it is, and the reverse."""

from __future__ import annotations

from tests.releases import test_upgrade
from tests.releases.test_upgrade import CHECKOUT, settle

pytestmark = test_upgrade.pytestmark
previous, start = test_upgrade.previous, test_upgrade.start

IMPORTS = "import numpy as np, pandas as pd, polars as pl, pyarrow as pa"
KNOWN = [
    "[Point(1, (2, Decimal('1.0'))), UUID(int=7), datetime(2020, 1, 2, tzinfo=UTC)]",
    "{'text': 'x' * 70_000, 'bytes': bytes(70_000)}",
    "np.arange(9.0)",
    "np.arange(90_000.0)",
    "[pd.DataFrame({'a': [1]})]",
    "pd.Timestamp(0)",
    "pl.Series([1])",
    "pa.table({'a': [1]})",
]


def test_values_cross_releases_unchanged(start, previous):
    old, new = (start(each, own_host=True, near_ttl=0) for each in (previous, CHECKOUT))
    settle(old, new)
    for application in old, new:
        application(f"exec({IMPORTS!r}, globals())")

    def exchange(writer, reader, source):
        writer(f"cache('values').set({source!r}, {source}, tags='t')")
        return reader(f"repr(cache('values').get({source!r}))")

    for source in KNOWN:
        assert new(f"repr({source})") == exchange(old, new, source)
        assert old(f"repr({source})") == exchange(new, old, source)
