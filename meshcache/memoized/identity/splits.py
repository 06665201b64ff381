"""Detect live workers of one release that have different fingerprints for a function.

The cache itself is the registry. For each function and release, one entry holds the
fingerprint of a live worker, with a short keyed hash for each name that counts. Every
other worker compares its own with that entry: once, and again while it keeps loading.
The definition of each class in a key is compared in the same way, once.
This runs on a background thread, and only if there is another worker.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from functools import cached_property, partial
from hashlib import blake2b
from typing import Any, Final, NamedTuple, final
from weakref import WeakKeyDictionary

from meshcache.clock import monotonic
from meshcache.codec.definitions import keyed_classes
from meshcache.lifecycle.attached import Attached
from meshcache.lifecycle.lifecycle import Lifecycle
from meshcache.logs import Logger
from meshcache.memoized.identity.fingerprint import Fingerprint, FunctionIdentity
from meshcache.model import State
from meshcache.operations.reads import read
from meshcache.operations.region import Region, open_internal_region
from meshcache.operations.steps import run
from meshcache.operations.writes import write_one
from meshcache.runtime.runtime import Runtime
from meshcache.threads import start_thread
from meshcache.transport.keys import ClusterKey
from meshcache.wire.messages import Change, Status, Verb, When

RECORD_TTL: Final = 86_400.0
RECHECK_INTERVAL: Final = 60.0
MAX_PARTS: Final = 1000
"""Names in a record."""
MAX_NAMES: Final = 5
MAX_SPLITS: Final = 50
"""Names in a warning, and functions in a report."""
MAX_LABEL_LENGTH: Final = 100

_log: Final = Logger("meshcache.fingerprint")


class _Check(NamedTuple):
    """The state of a function when it was last compared."""

    time: float
    loads: int
    fingerprints: int


class _Split(NamedTuple):
    other: str
    names: list[str]


@final
class SplitMonitor:
    """Compares the memoized functions of one running node with other workers'."""

    def __init__(self, node: Lifecycle, runtime: Runtime) -> None:
        self._node = node
        self._runtime = runtime
        self._checks: WeakKeyDictionary[Region, _Check] = WeakKeyDictionary()
        self._splits: dict[str, _Split] = {}
        self._compared_classes: set[str] = set()
        self._is_busy = False

    def poll(self, regions: Iterable[Attached]) -> None:
        """Start comparing the functions that are due, without waiting for it."""
        if self._is_busy or not self._list_live_workers() - {self._me}:
            return
        own = [region for region in regions if isinstance(region, Region)]
        due = [partial(self._check, r) for r in own if self._begin_check(r)]
        if len(keyed_classes) > len(self._compared_classes):
            due += self._begin_class_checks(own)
        if due:
            self._is_busy = True
            start_thread("identities", partial(self._check_all, due))

    def describe(self) -> dict[str, list[str]]:
        """Return the names that differ from a live worker's, by function."""
        live = self._list_live_workers()
        found = [
            (f, s.names) for f, s in self._splits.copy().items() if s.other in live
        ]
        return dict(found[:MAX_SPLITS])

    @property
    def _me(self) -> str:
        return self._runtime.me.node_id.hex()

    def _list_live_workers(self) -> set[str]:
        members = self._runtime.members()
        return {m.node_id.hex() for m in members if m.state is State.ALIVE and m.weight}

    def _begin_check(self, region: Region) -> bool:
        if not isinstance(region.identity, FunctionIdentity):
            return False
        last, now = self._checks.get(region), monotonic()
        count = len(region.identity.fingerprints)
        is_known = last is not None and last.fingerprints == count
        if last and is_known and now < last.time + RECHECK_INTERVAL:
            return False
        loads = region.counters.as_dict()["loads"]
        self._checks[region] = _Check(now, loads, count)
        return not is_known or (last is not None and last.loads != loads)

    def _begin_class_checks(self, regions: list[Region]) -> list[partial[None]]:
        found = (
            region.identity.fingerprints.get(True)
            for region in regions
            if isinstance(region.identity, FunctionIdentity)
        )
        releases = {each.release or "" for each in found if each and each.parts}
        names = keyed_classes.copy().keys() - self._compared_classes if releases else ()
        self._compared_classes.update(names)
        return [partial(self._check_class, n, each) for n in names for each in releases]

    def _check_all(self, checks: list[partial[None]]) -> None:
        try:
            for check in checks:
                if self._runtime.closed:
                    return
                try:
                    check()
                except Exception:  # noqa: BLE001 - it is only advice
                    _log.debug("cannot compare %s", check.args[0], exc_info=True)
        finally:
            self._is_busy = False

    def _check(self, region: Region) -> None:
        identity = region.identity
        assert isinstance(identity, FunctionIdentity)
        for has_objects, fingerprint in identity.fingerprints.copy().items():
            if fingerprint.parts:
                release = identity.name_release(self._node)
                # A new release, Python or secret is a deployment, not a split.
                group = f"{release} {sys.implementation.cache_tag} {has_objects}"
                key = region.name, self._hash(group.encode(), 8)
                own = self._make_record(fingerprint)
                if other := self._find_other(key, own):
                    parts = own["parts"].items() ^ other["parts"].items()
                    names = sorted({label for label, _ in parts})[:MAX_NAMES]
                    split = _Split(other["node"], names or ["codec="])
                    self._report(region.name.rpartition("|")[0], split)

    def _check_class(self, name: str, release: str) -> None:
        # Classes that a factory makes under one name are meant to differ.
        distinction, definition = keyed_classes[name]
        group = f"{release} {sys.implementation.cache_tag}".encode() + distinction
        own = {"node": self._me, "variant": self._hash(definition, 8)}
        if self._find_other((name, self._hash(group, 8)), own):
            _log.warning(
                "workers of one release do not share the results of calls with the "
                "class %s or its instances, because its definition differs between "
                "them or is too large to compare. Sort labels that come from a set, "
                "compute defaults such as the time in a default_factory, or compute "
                "the key with key=.",
                name,
            )

    def _make_record(self, fingerprint: Fingerprint) -> dict[str, Any]:
        parts = sorted(fingerprint.parts.items())[:MAX_PARTS]
        return {
            "node": self._me,
            "variant": fingerprint.variant.hex(),
            "parts": {k[:MAX_LABEL_LENGTH]: self._hash(v, 4) for k, v in parts},
        }

    def _find_other(self, key: object, own: dict[str, Any]) -> Any:
        """Return the registered worker's record if it differs; replace a dead one's."""
        registry, runtime = self._registry, self._runtime
        full, _ = registry.locate_key(runtime, key)
        body = json.dumps(own).encode()
        item = Change(full, body, int(RECORD_TTL * 1000))
        add = write_one(registry, runtime, Verb.SET, item._replace(when=When.NOTHING))
        if run(runtime, add).status is Status.HIT:
            return None
        found = run(runtime, read(registry, runtime, key))
        other = None if found is None else json.loads(found.value)
        if other is None or other["node"] not in self._list_live_workers():
            run(runtime, write_one(registry, runtime, Verb.SET, item))
        elif other["variant"] != own["variant"] and other["node"] != own["node"]:
            return other
        return None

    def _report(self, function: str, split: _Split) -> None:
        if function not in self._splits:
            _log.warning(
                "workers of one release do not share the results of %s, because they "
                "differ in %s. If that does not affect the results, list the name in "
                "the setting per_worker (MESHCACHE_PER_WORKER); otherwise give all "
                "workers the same value. This is expected while they restart with new "
                "settings.",
                function.partition("|")[2],
                ", ".join(split.names),
            )
        self._splits[function] = split

    @cached_property
    def _registry(self) -> Region:
        return open_internal_region(self._node, ttl=RECORD_TTL, waits=True)

    @cached_property
    def _secret(self) -> bytes:
        return ClusterKey(self._node.config).keyring.keys[0] or b""

    def _hash(self, data: bytes, size: int) -> str:
        """Hash with the cluster key, since the values may be secrets."""
        person = b"identities"
        return blake2b(
            data, digest_size=size, key=self._secret, person=person
        ).hexdigest()
