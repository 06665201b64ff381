"""`meshcache status` has a row for each host, and with `--workers` for each process."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from meshcache import Member, State
from meshcache.cli import main

PROCESSES = [
    # The host's store, the port, the state, the weight and the partitions.
    (1, 17946, State.LEFT, 1, 0),
    (1, 17947, State.ALIVE, 1, 4096),
    (1, 7946, State.ALIVE, 1, 4096),
    (1, 17948, State.ALIVE, 0, 0),
    (2, 7946, State.SUSPECT, 1, 4096),
    (2, 17946, State.ALIVE, 1, 4096),
    (3, 17946, State.LEFT, 1, 0),
    (3, 7946, State.DEAD, 1, 0),
    (4, 40000, State.LEFT, 0, 0),
    (5, 7946, State.ALIVE, 0, 0),
]


@pytest.fixture(autouse=True)
def _observer(monkeypatch):
    shares = {}
    for index, (store, port, state, weight, count) in enumerate(PROCESSES):
        address, node_id = f"127.0.0.{store}:{port}", bytes([index] * 16)
        incarnation = (1 << 28 + index % 3) + index  # The high bit announces a stance.
        place = address, address, f"pod{store}", weight, store
        fields = node_id, 0, incarnation, state, *place
        shares[Member(*fields)] = count
    counts = {member.node_id: count for member, count in shares.items()}
    observer = SimpleNamespace(
        config=SimpleNamespace(cluster="shop"),
        me=SimpleNamespace(node_id=b""),
        table=lambda: SimpleNamespace(members=[], count=counts.get),
        members=lambda: list(shares),
        reports=dict,
    )
    name = "meshcache.cli.cluster.open_observer"
    monkeypatch.setattr(name, lambda **_: nullcontext(observer))


def read_rows(*line):
    result = CliRunner().invoke(main, ["status", *line], catch_exceptions=False)
    rows = (row for row in result.stdout.splitlines() if "│" in row)
    return sorted(" ".join(row.replace("│", "").split()) for row in rows)


def test_a_host_has_one_row_whatever_workers_have_left():
    assert [
        "pod1 127.0.0.1:7946 alive node 2 8192 50.0%",
        "pod2 127.0.0.2:17946 alive node 2 (1 suspect) 8192 50.0%",
        "pod3 127.0.0.3:7946 dead node 0 0 0.0%",
        "pod5 127.0.0.5:7946 alive observer 0 0 0.0%",
    ] == read_rows()


def test_the_flag_lists_every_process():
    names = [row.split()[0] for row in read_rows("--workers")]

    assert [f"{index:02x}" * 4 for index in range(len(PROCESSES))] == names


def test_an_incarnation_is_shown_without_the_node_s_stance():
    shown = [int(row.split()[-3]) for row in read_rows("--workers")]

    assert [*range(len(PROCESSES))] == shown
