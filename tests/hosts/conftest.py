"""A lab for each test."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from importlib.util import find_spec

import pytest

from tests.hosts.lab import Lab
from tests.hosts.pods import Deployment
from tests.processes.namespaces import why_not


@pytest.fixture
def deployment(tmp_path):
    """The demo's Kubernetes setup in namespaces, without pods yet."""
    if not (find_spec("django") and find_spec("gunicorn") and shutil.which("nft")):
        pytest.skip("needs Django, gunicorn and nftables")
    if reason := why_not():
        pytest.skip(reason)
    print(f"the pods log to {tmp_path}")
    with ExitStack() as stack:
        yield Deployment(tmp_path, stack)


@pytest.fixture
def lab(tmp_path):
    """Make labs; all that they made is gone after the test."""
    reason = why_not()
    if reason:
        pytest.skip(reason)
    made = []

    def make(count):
        made.append(Lab(tmp_path, count))
        return made[-1].__enter__()

    yield make
    for each in made:
        each.__exit__()
