"""A factory of simulated clusters for each test."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.engine.world import World, simulated_runtime


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    worlds = metafunc.config.getoption("--worlds")
    if "world" in metafunc.fixturenames and worlds > 1:
        metafunc.parametrize("world", range(worlds), indirect=True)


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[Callable[..., World]]:
    """Make a world; with `--worlds`, each run of a test has other seeds."""
    shift = 1000 * getattr(request, "param", 0)
    with simulated_runtime():
        yield lambda seed=1, *args, **settings: World(seed + shift, *args, **settings)
