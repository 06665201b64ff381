"""The pytest plugin, loaded through its entry point.

If meshcache is not installed, add `pytest_plugins = ["meshcache.testing.plugin"]` to
the top-level `conftest.py`. No other module imports this one, so pytest is optional.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, final

import pytest

from meshcache.lifecycle import default
from meshcache.lifecycle.attached import Monitor
from meshcache.lifecycle.lifecycle import Lifecycle, running
from meshcache.model import State
from meshcache.nodes import Node
from meshcache.runtime.runtime import Runtime
from meshcache.testing.isolation import isolated
from meshcache.testing.timetravel import Time, time_travel

__all__ = [
    "meshcache_node",
    "meshcache_time",
    "pytest_addoption",
    "pytest_configure",
]

_EVERY_TEST = "meshcache_isolate"
_MARKER = "meshcache(**settings): settings of this test's default node of meshcache"
_SHARING_WARNING = (
    "meshcache: these tests joined the cluster {cluster!r}, which another program is "
    "using, so that program may now serve what they have cached, mocked values too. "
    "Set meshcache_isolate = true in pytest's configuration to give each test a "
    "private cache, or set it to false if sharing is intended."
)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the plugin's ini option."""
    text = "give every test its own empty default meshcache node"
    parser.addini(_EVERY_TEST, text, type="bool", default=None)


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and stop stores from lingering after the tests."""
    os.environ.setdefault("MESHCACHE_LINGER", "0")
    config.addinivalue_line("markers", _MARKER)
    if config.getini(_EVERY_TEST) is None:
        config.pluginmanager.register(_SharingCheck(config))


@final
class _SharingCheck:
    """Reports it if the default node has met a node that is not part of this run.

    Nodes are known by their addresses. Workers of pytest-xdist meet each other too, so
    only their controller can tell which nodes are foreign.
    """

    def __init__(self, config: pytest.Config) -> None:
        self._own: set[str] = set()
        self._clusters_by_peer: dict[str, str] = {}
        self._watched: list[Runtime] = []
        make_monitor = Node.make_monitor

        def watch_start(started: Lifecycle, runtime: Runtime) -> Monitor:
            self._watch(started, runtime)
            return make_monitor(started, runtime)

        # A test may stop its node again, as an application's lifespan does.
        patch = pytest.MonkeyPatch()
        patch.setattr(Node, "make_monitor", staticmethod(watch_start))
        config.add_cleanup(patch.undo)
        for node in running():  # A conftest.py has started it.
            if (runtime := node._runtime) is not None:  # noqa: SLF001
                self._watch(node, runtime)

    def _watch(self, node: Lifecycle, runtime: Runtime) -> None:
        self._own.add(runtime.me.address)
        if default.is_default(node):
            self._watched.append(runtime)

    def pytest_runtest_logfinish(self) -> None:
        for runtime in [*self._watched]:
            peers = {m.address for m in runtime.members() if m.state is State.ALIVE}
            peers.update(runtime.siblings or ())
            self._clusters_by_peer |= dict.fromkeys(peers, runtime.config.cluster)
            if runtime.closed:
                self._watched.remove(runtime)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self.pytest_runtest_logfinish()
        output = getattr(session.config, "workeroutput", {})
        output["meshcache"] = self._own, self._clusters_by_peer

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        own, peers = getattr(node, "workeroutput", {}).get("meshcache", ((), {}))
        self._own.update(own)
        self._clusters_by_peer |= peers

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        if foreign := self._clusters_by_peer.keys() - self._own:
            text = _SHARING_WARNING.format(cluster=self._clusters_by_peer[min(foreign)])
            terminalreporter.write_line(text, yellow=True)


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
