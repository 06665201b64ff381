"""The pytest plugin, loaded through its entry point.

If meshcache is not installed, add `pytest_plugins = ["meshcache.testing.plugin"]` to
the top-level `conftest.py`. No other module imports this one, so pytest is optional.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from meshcache.lifecycle import default
from meshcache.lifecycle.testruns import Run
from meshcache.nodes import Node
from meshcache.testing.isolation import isolated
from meshcache.testing.timetravel import Time, time_travel

__all__ = ["meshcache_node", "meshcache_time"]

_EVERY_TEST = "meshcache_isolate"
_MARKER = "meshcache(**settings): settings of this test's default node of meshcache"
_RUN = pytest.StashKey[Run]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the plugin's ini option."""
    text = "true gives every test an empty meshcache, and false shares it with others"
    parser.addini(_EVERY_TEST, text, type="bool", default=None)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Begin the run before a `conftest.py` or pytest-django imports the application."""
    if _RUN not in early_config.stash:
        isolates = early_config.getini(_EVERY_TEST) is not False
        run = Run(default.stop_for_tests, isolates=isolates)
        early_config.stash[_RUN] = run
        early_config.add_cleanup(run.end)
        if run.is_isolated:
            default.stop_for_tests()  # The application was imported before this plugin.


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and stop stores from lingering after the tests."""
    os.environ.setdefault("MESHCACHE_LINGER", "0")
    config.addinivalue_line("markers", _MARKER)
    pytest_load_initial_conftests(config)  # In case a `conftest.py` names the plugin.


def pytest_sessionstart(session: pytest.Session) -> None:
    """Obey Django's settings, which are loaded by now."""
    session.config.stash[_RUN].follow_settings()


@pytest.hookimpl(trylast=True)
def pytest_runtest_logfinish() -> None:
    """Clear the test's memoized results, after its fixtures have ended."""
    if Run.current is not None:
        Run.current.end_test()


@pytest.fixture
def meshcache_node(request: pytest.FixtureRequest) -> Iterator[Node]:
    """An empty default node for this test only.

    Configure it with a marker: `@pytest.mark.meshcache(near_ttl=5)`.
    """
    marker = request.node.get_closest_marker("meshcache")
    settings = {} if marker is None else marker.kwargs
    with isolated(**settings) as node:
        yield node


@pytest.fixture
def meshcache_time(
    meshcache_node: Node,  # noqa: ARG001 - ours, so that no other is stopped at the end
) -> Iterator[Time]:
    """The clock of an isolated node; move it with `advance(seconds)`."""
    with time_travel() as time:
        yield time


@pytest.fixture(autouse=True)
def _meshcache_isolate(request: pytest.FixtureRequest) -> None:
    """Isolate every test if the ini option is set."""
    if request.config.getini(_EVERY_TEST):
        request.getfixturevalue("meshcache_node")
