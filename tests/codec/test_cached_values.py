"""Large, mutable and undecodable values, through a cache and the framework backends."""

from __future__ import annotations

import dataclasses
import logging
import tracemalloc
from contextlib import contextmanager

import pytest

import meshcache
from meshcache import native
from meshcache.codec import types
from meshcache.errors import ValueTooLarge
from meshcache.testing import isolated

needs_native = pytest.mark.skipif(not native.built, reason="nothing was compiled")
LIMIT = 100_000


@dataclasses.dataclass
class Report:
    data: object


@pytest.fixture(autouse=True)
def registry(monkeypatch):
    monkeypatch.setattr(types, "_by_class", {})
    monkeypatch.setattr(types, "_by_name", {})
    meshcache.register(Report)


def make_graph(wrap):
    graph = [1]
    for _ in range(40):
        graph = wrap(graph)
    return graph


@contextmanager
def peak_memory():
    peak = []
    tracemalloc.start()
    try:
        yield peak
        peak.append(tracemalloc.get_traced_memory()[1])
    finally:
        tracemalloc.stop()


def warnings_of(caplog):
    return [r.getMessage() for r in caplog.records if r.levelno == logging.WARNING]


# --- size limits -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("codec", "make"),
    [
        ("msgpack", lambda: make_graph(lambda node: [node, node])),
        ("msgpack", lambda: make_graph(lambda node: Report({1: node, 2: (node,)}))),
        ("msgpack", lambda: ["x" * 1000] * 100_000),
        ("json", lambda: make_graph(lambda node: [node, node])),
        ("pickle", lambda: list(map(str, range(100_000, 200_000)))),
        ("bytes", lambda: bytes(LIMIT + 1)),
    ],
)
@pytest.mark.slow
def test_encoding_stops_soon_after_the_limit(codec, make):
    value = make()
    with isolated(max_value_bytes=LIMIT):
        cache = meshcache.Cache("graphs", codec=codec)
        cache.set("key", 1)
        message = rf"in graphs takes at least \d+ bytes, over max_value_bytes={LIMIT}"
        with peak_memory() as peak, pytest.raises(ValueTooLarge, match=message):
            cache.set("key", value)

        assert peak[0] < 15 * LIMIT
        assert 1 == cache.get("key")


@pytest.mark.slow
def test_shared_parts_are_measured_without_being_expanded(solo, name):
    cache = solo.cache(name, compress="zlib")  # This may take 1 GiB before compression.
    with peak_memory() as peak, pytest.raises(ValueTooLarge):
        cache.set("key", make_graph(lambda node: [node, node]))

    assert peak[0] < 20_000_000


@pytest.mark.parametrize("tags", [(), "tag"])
@pytest.mark.parametrize("codec", ["msgpack", "pickle", "bytes"])
def test_largest_allowed_value_is_stored(codec, tags):
    with isolated(max_value_bytes=LIMIT) as node:
        cache = meshcache.Cache("sizes", codec=codec)
        for size in range(LIMIT, LIMIT - 60, -1):
            try:
                cache.set("key", bytes(size), tags=tags)
            except ValueTooLarge:
                continue
            break

        assert bytes(size) == cache.get("key")
        assert LIMIT == node.explain("sizes", "key").bytes


@pytest.mark.parametrize("fill", ["caller", "owner"])
def test_oversized_result_warns_with_function_size_and_setting(caplog, fill):
    with isolated(max_value_bytes=LIMIT):

        @meshcache.Cache("files").memoize(name="read_file", fill=fill)
        def read_file():
            return bytes(300_000)

        assert 300_000 == len(read_file()) == len(read_file())

    (warning,) = warnings_of(caplog)
    for part in "read_file", "30000", f"max_value_bytes={LIMIT}":
        assert part in warning


# --- values that no longer decode --------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("tags", [(), "tag"])
def test_decode_failure_is_counted_and_logged_once_with_the_type(spot, caplog, tags):
    class Token:
        pass

    def fail(_payload):
        raise RuntimeError("the vault is closed")

    meshcache.register(
        Token, name="vault-token", encode=lambda _: "s3cret", decode=fail
    )
    cache, key = spot.cache(), spot.key()
    cache.set(key, [Token()], tags=tags)

    assert [None, None, {}] == [cache.get(key), cache.get(key), cache.get_many([key])]
    assert 3 <= cache.region.counters.as_dict()["undecodable"]
    (warning,) = warnings_of(caplog)
    for part in cache.name, "vault-token", "the vault is closed":
        assert part in warning
    assert "s3cret" not in warning


# --- arrays and frames -------------------------------------------------------------


def change_array(array):
    array[0] = -1


def change_pandas(frame):
    frame.iloc[0, 0] = -1


def change_polars(frame):
    frame[0, "a"] = -1


KINDS = {
    "numpy": (lambda np, n: np.arange(n), change_array, lambda a: a[0]),
    "pandas": (
        lambda pd, n: pd.DataFrame({"a": range(n)}),
        change_pandas,
        lambda frame: frame.iloc[0, 0],
    ),
    "polars": (
        lambda pl, n: pl.DataFrame({"a": range(n)}),
        change_polars,
        lambda frame: frame[0, "a"],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("library", KINDS)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"stale": 9},
        {"compress": "zlib"},
    ],
    ids=str,
)
def test_changing_a_result_in_place_does_not_affect_other_callers(
    spot, library, options
):
    make, change, first = KINDS[library]
    module, cache, loads = pytest.importorskip(library), spot.cache(**options), []

    for key, rows in zip(spot.keys(2), (300, 20_000), strict=True):

        def load(rows=rows):
            loads.append(rows)
            return {"report": Report(make(module, rows))}

        for read in (
            lambda key=key, load=load: cache.get_or_load(key, load),
            lambda key=key: cache.get(key),
            lambda key=key: cache.get_many([key])[key],
            lambda key=key: cache.get_entry(key).value,
        ):
            for _ in range(4):
                data = read()["report"].data
                assert (0, rows) == (first(data), len(data))
                change(data)
            # The next kind of read then fills the near cache itself.
            cache.set(key, {"report": Report(make(module, rows))})

    assert [300, 20_000] == loads


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["msgpack", "pickle"])
@pytest.mark.parametrize("library", KINDS)
def test_only_copy_false_shares_arrays(codec, library):
    value = KINDS[library][0](pytest.importorskip(library), 9)

    def is_shared(value, **options):
        cache = meshcache.Cache("data", codec=codec, **options)
        cache.set("key", [value])
        cache.get("key")
        return cache.get("key") is cache.get("key")

    with isolated():
        assert is_shared(value, copy=False)
        assert not is_shared(value)


@pytest.mark.slow
@needs_native
@pytest.mark.parametrize("tags", [(), ("a", "b"), list("abcdefghijklmnopq")])
@pytest.mark.parametrize("library", ["numpy", "pandas", "pyarrow"])
def test_large_arrays_are_copied_once(library, tags):
    array = pytest.importorskip("numpy").arange(500_000)
    module = pytest.importorskip(library)
    make = {"numpy": "array", "pandas": "DataFrame", "pyarrow": "table"}[library]
    value = getattr(module, make)(array if library == "numpy" else {"a": array})
    with isolated(max_bytes="64MB"):
        cache = meshcache.Cache("arrays")
        cache.set("key", value)
        cache.get("key")
        with peak_memory() as written:
            cache.set("key", {"data": value}, tags=tags)
        with peak_memory() as read:
            copy = cache.get("key")["data"]

    assert written[0] < 0.1 * array.nbytes
    assert read[0] < 1.1 * array.nbytes
    assert (value == copy).all() if library == "numpy" else value.equals(copy)


@pytest.mark.parametrize("count", [1, 16, 17, 300])
def test_large_value_is_invalidated_by_its_last_tag(solo, name, count):
    cache, tags = solo.cache(name), [f"tag{n:03}" for n in range(count)]
    for _ in range(2):
        cache.set("key", bytes(LIMIT), tags=tags)

    assert bytes(LIMIT) == cache.get("key")
    cache.invalidate_tags(tags[-1])
    assert "key" not in cache


@pytest.mark.slow
@needs_native
@pytest.mark.parametrize("value", [b"x" * 500_000, "x" * 500_000], ids=["bytes", "str"])
def test_large_text_and_bytes_go_straight_to_the_store(runner, value):
    page = {"body": value, "status": 200}
    with isolated(max_bytes="16MB"):
        cache = meshcache.Cache("pages")
        for _ in range(20):  # Until the store has reserved its memory.
            cache.set("key", page)
            runner.run(cache.aset("other", value))
        with peak_memory() as peak:
            cache.set("key", page)
            runner.run(cache.aset("other", value))

        assert peak[0] < 100_000
        assert value == cache.get("other")
        cache.set("key", page)
        assert page == cache.get("key")


@pytest.mark.slow
@needs_native
@pytest.mark.parametrize("framework", ["django", "cachelib"])
def test_framework_backends_store_frames_without_copying_them(framework):
    pd = pytest.importorskip("pandas")
    pytest.importorskip(framework)
    frame = pd.DataFrame({"a": range(500_000), "b": 0.5})
    size = frame.memory_usage().sum()
    with isolated(max_bytes="128MB"):
        if framework == "django":
            from meshcache.integrations.django import MeshCache

            backend = MeshCache("frames", {})
        else:
            from meshcache.integrations.cachelib import MeshCache

            backend = MeshCache("frames")
        backend.set("key", frame)
        with peak_memory() as peak:
            backend.set("key", frame)
        for _ in range(3):
            copy = backend.get("key")
            assert frame.equals(copy)
            change_pandas(copy)

    assert peak[0] < 0.1 * size
