"""Workers of one release that have different identities say so, and no others do."""

from __future__ import annotations

import logging
import re

import pytest

from meshcache.codec import definitions
from meshcache.memoized.identity import splits

pytestmark = pytest.mark.slow

APP = {
    "billing.py": "import os\nRATE, KEY = 19, os.environ['KEY']\n"
    "def vat(): return RATE if KEY else 0"
}


@pytest.fixture
def start(project, make_node, monkeypatch, until, caplog):
    """Return a function that starts a worker, and waits until it has been compared."""
    caplog.set_level(logging.WARNING, "meshcache.fingerprint")
    peer, functions = make_node(), []
    monkeypatch.setattr(splits, "RECHECK_INTERVAL", 0)

    def start(key, **settings):
        monkeypatch.setenv("KEY", key)
        node = make_node(directory_interval=0.02, **settings).wait_ready(peers=1)
        functions.append(node.cache("c").memoize(project.load().vat))
        functions[-1]()
        compared(node)
        return node, functions[-1]

    def compared(node):
        monitor = node._monitor._splits
        until(lambda: monitor._checks and not monitor._is_busy)

    project.write(APP)
    yield start
    peer.stop()


def list_warnings(caplog):
    return [r.getMessage() for r in caplog.records if r.name == "meshcache.fingerprint"]


def test_one_warning_names_the_function_the_variable_and_the_remedy(
    start, caplog, until
):
    first, _ = start("hunter2")
    start("hunter2")
    assert not list_warnings(caplog)

    node, vat = start("swordfish")
    vat.refresh()
    until(lambda: 2 == next(iter(node._monitor._splits._checks.values())).loads)
    until(lambda: not node._monitor._splits._is_busy)
    (warning,) = list_warnings(caplog)
    assert "billing:vat, because they differ in KEY. " in warning
    assert "MESHCACHE_PER_WORKER" in warning
    assert {"c|billing:vat": ["KEY"]} == node._monitor.describe()

    assert ["c|billing:vat"] == list(node.stats()["caches"])

    first.stop()
    until(lambda: not node._monitor.describe())


def test_another_release_is_not_a_split(start, project, caplog):
    start("a")
    project.write(APP, "19", "21")

    assert 21 == start("a")[1]()
    assert not list_warnings(caplog)


def test_a_worker_that_has_left_is_replaced_in_the_registry(start, caplog, until):
    start("a")[0].stop()
    start("b")
    assert not list_warnings(caplog)

    start("c")
    assert 1 == len(list_warnings(caplog))


SCHEMA = """
import dataclasses, enum, os, typing
LABELS = os.getenv("labels".swapcase()).split()
Label = enum.Enum("Label", LABELS)
@dataclasses.dataclass
class Answer:
    label: typing.Literal[tuple(LABELS)]
@dataclasses.dataclass
class Page(typing.Generic[typing.AnyStr]):
    pass
def make():
    return type("Made", (), {"labels": LABELS})
def vat(argument): return 19
"""


@pytest.mark.parametrize(
    ("argument", "named"),
    [
        ("Answer", "Answer"),
        ("Label.a", "Label"),
        ("Page[Answer]()", "Answer"),
        ("make()", ""),
    ],
)
def test_a_class_that_differs_between_workers_is_named(
    start, project, make_node, monkeypatch, until, *, caplog, argument, named
):
    def call(labels):
        monkeypatch.setenv("LABELS", labels)
        definitions.keyed_classes.clear()
        definitions._first_classes.clear()
        node = make_node(directory_interval=0.02, release="1").wait_ready(peers=1)
        functions.append(node.cache("c").memoize((module := project.load()).vat))
        functions[-1](eval(argument, vars(module)))
        monitor = node._monitor._splits
        until(lambda: monitor._compared_classes == definitions.keyed_classes.keys())
        until(lambda: monitor._checks and not monitor._is_busy)
        return list_warnings(caplog)

    functions = []
    project.write({"billing.py": SCHEMA})
    assert [] == call("a b") == call("a b")

    found = [re.search(r"class billing:(\w+) or", each)[1] for each in call("b a")]
    assert named.split() == found
