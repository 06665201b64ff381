"""The temporary node through which a command reaches the cluster."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from time import sleep
from typing import Any, Final
from urllib.parse import unquote

import click

from meshcache.clock import monotonic
from meshcache.config import Config
from meshcache.config.capacity import DefaultSize
from meshcache.config.runtime_dir import is_secure, list_directories
from meshcache.discovery.directory import Directory
from meshcache.errors import ConfigError
from meshcache.host.lingering import find_lingering
from meshcache.lifecycle.runners import create_runner
from meshcache.lifecycle.stores import store_path
from meshcache.nodes import Node, NodeState

_POLL_INTERVAL: Final = 0.02
_MAX_NAMED_CLUSTERS: Final = 10

_STABLE_SECONDS: Final = 0.25
"""How long the partition table must be unchanged: members are learned one by one."""

_REJECTED_SECONDS: Final = 1.0
"""The same beside a seed that rejects the key. Other seeds can answer meanwhile."""

_LOCAL_TIMEOUT: Final = 1.0
"""Seconds to look for a node on this host before opening its lingering store."""

_REPORT_TIMEOUT: Final = 5.0


def drop_unset(**settings: Any) -> Any:
    """Return the options that were given, so that the environment supplies the rest."""
    return {name: value for name, value in settings.items() if value}


def create_node(settings: dict[str, Any], **overrides: Any) -> Node:
    """Return a node that uses none of the application's ports."""
    bind = Config.load(os.environ, **settings).bind_address._replace(port=0)
    ports = {"bind": str(bind), "data_port": 0, "redis": None, "memcached": None}
    merged: Any = settings | ports | overrides
    node = Node(**merged, near_entries=0)
    node.make_runtime = partial(create_runner, is_passive=True)
    if node.state is NodeState.DISABLED:
        raise click.ClickException(
            "MESHCACHE_DISABLE is set, so this command cannot join a cluster; unset it"
        )
    return node


def extend_timeout(settings: dict[str, Any]) -> dict[str, Any]:
    """Return settings that give a host that is short of CPU the time to report that."""
    config = Config.load(os.environ, **settings)
    seconds = min(max(config.request_timeout, _REPORT_TIMEOUT), config.load_timeout)
    return settings | {"request_timeout": seconds}


def wait_for_cluster(node: Node, timeout: float) -> bool:
    """Wait until the members are known; return False if no owner was found."""
    table, since = node.table(), monotonic()
    deadline = since + timeout
    while monotonic() < deadline:
        stable_for = monotonic() - since
        if node.ready and table.members and stable_for >= _STABLE_SECONDS:
            break
        if stable_for >= _REJECTED_SECONDS and _is_host_excluded(node):
            break
        sleep(_POLL_INTERVAL)
        if node.table() is not table:
            table, since = node.table(), monotonic()
    return bool(table.members)


def _is_host_excluded(node: Node) -> bool:
    """Return whether this host is alone and its key rejected, so it stays unready."""
    hosts = {member.host_id for member in node.table().members}
    runtime = node._require_runtime()  # noqa: SLF001 - not a stable name
    is_alone = hosts == {node.me.host_id} and not node.ready
    return is_alone and runtime.count_rejecting() > 0


def _require_cluster(node: Node) -> Node:
    """Return the node, unless its host is excluded and so has no entries to offer."""
    if _is_host_excluded(node):
        raise click.ClickException(
            "this host is outside its cluster, because a seed has another secret or "
            "cluster name; run `meshcache doctor`"
        )
    return node


def describe_other_clusters(config: Config) -> str:
    """Return a further sentence that names this user's other clusters here, if any."""
    names = set()
    for own in list_directories(config.cluster, config.runtime_dir, os.environ):
        with suppress(OSError):
            others = (each for each in own.parent.iterdir() if each != own)
            names |= {unquote(each.name) for each in others if _has_nodes(each)}
    if not names:
        return ""
    listed = ", ".join(map(repr, sorted(names)[:_MAX_NAMED_CLUSTERS]))
    return f". Other clusters run on this machine: {listed}; choose one with --cluster"


def _has_nodes(path: Path) -> bool:
    if not is_secure(path) or not any(path.glob("*.node")):
        return False
    directory = Directory(path)
    try:
        return bool(directory.scan().alive)
    except (OSError, ConfigError):
        return False
    finally:
        directory.unregister()


@contextmanager
def open_observer(
    cluster: str | None,
    seeds: tuple[str, ...],
    timeout: float,
    *,
    is_patient: bool = False,
    is_lasting: bool = False,
) -> Iterator[Node]:
    """Join the cluster as a member that owns no partitions.

    Among several hosts, one that *is_lasting* stays out of this host's store. It would
    keep that open through a stop, and the next start would be no restart.
    """
    settings = drop_unset(cluster=cluster, seeds=seeds)
    if is_lasting and Config.load(os.environ, **settings).seeds:
        settings["host_lane"] = False
    if is_patient:
        settings = extend_timeout(settings)
    with create_node(settings, observer=True) as node:
        if not wait_for_cluster(node, timeout):
            raise click.ClickException(
                f"no node of cluster {node.config.cluster!r} was found in {timeout:g} "
                "s; use the application's MESHCACHE_* variables, pass --seed for "
                "another host, or run `meshcache doctor`"
                + describe_other_clusters(node.config)
            )
        yield node


@contextmanager
def open_data(
    cluster: str | None, seeds: tuple[str, ...], timeout: float
) -> Iterator[Node]:
    """Join the cluster or, if no node is running, open this host's lingering store."""
    settings = drop_unset(cluster=cluster, seeds=seeds)
    config = Config.load(os.environ, **settings)
    # --seed asks for a particular running cluster.
    store = None if seeds else find_lingering(store_path(config))
    if store is None:
        with open_observer(cluster, seeds, timeout) as node:
            yield _require_cluster(node)
        return
    with create_node(settings, observer=True) as node:
        if wait_for_cluster(node, timeout if config.seeds else _LOCAL_TIMEOUT):
            yield _require_cluster(node)
            return
    click.echo(
        "No running node was found; using this host's lingering store.", err=True
    )
    limit = min(config.max_value_bytes, store.max_bytes)
    sizes = {"max_bytes": DefaultSize(store.max_bytes), "max_value_bytes": limit}
    alone = {"seeds": (), "directory": True, "host_lane": True, "observer": False}
    with create_node(settings | sizes | alone, linger=store.seconds_left) as node:
        yield node.wait_ready()
