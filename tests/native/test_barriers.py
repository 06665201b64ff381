"""Shared words are ordered on processors that reorder memory accesses."""

from __future__ import annotations

import gc
import mmap
from array import array
from ctypes import c_char
from struct import unpack_from
from types import ModuleType

import pytest

from meshcache import Cache, Node, native
from meshcache.config.system import IS_POSIX
from meshcache.host.stores import StoreUnavailable, open_store

compiled = pytest.mark.skipif(not native.built, reason="nothing was compiled")


@pytest.fixture(autouse=True)
def as_on_arm(monkeypatch):
    monkeypatch.setattr(native, "_needs_barriers", True)


def exercise(view):
    words = view[8:].cast("Q")
    words[1], words[-1] = 7, 2**64 - 1
    words[2:4] = array("Q", [8, 9])
    words[4:7:2] = words[1:3]
    return (
        (len(words), words[-1], words[1::2].tolist(), words.tobytes(), bytes(words)),
        (list(words), 9 in words, array("Q", words), unpack_from("Q", words, 8)),
        (words.format, words.itemsize, words.nbytes, type(words.obj)),
        (words == array("Q", words), words[:2] == words[2:4]),
    )


@compiled
@pytest.mark.slow
def test_a_fenced_view_behaves_as_a_memoryview(check_leaks):
    memory = mmap.mmap(-1, 80)
    view = native.view_shared(memory)

    assert exercise(memoryview(mmap.mmap(-1, 80))) == exercise(view)
    assert type(view) is type(view[8:].cast("Q")[::2]) is not memoryview
    with pytest.raises(IndexError):
        view[80]
    with pytest.raises(ValueError, match="invalid value"):
        view[0] = 256
    with pytest.raises(TypeError):
        del view[0]
    check_leaks(lambda: exercise(view), view, memory)


def find_plain_views(root):
    """Return the objects reachable from *root* that hold a plain view of an mmap."""
    seen, pending, holders = {id(root)}, [root], []
    while pending:
        holder = pending.pop()
        for each in gc.get_referents(holder):
            is_plain = isinstance(each, memoryview) and isinstance(each.obj, mmap.mmap)
            if is_plain and not isinstance(holder, c_char):  # Only a futex's address.
                holders.append(repr(holder)[:200])
            is_global = isinstance(each, type | ModuleType) or (
                isinstance(each, dict) and "__builtins__" in each
            )
            if id(each) not in seen and not is_global:
                seen.add(id(each))
                pending.append(each)
    return holders


@compiled
@pytest.mark.slow
@pytest.mark.parametrize("segment", ["compiled", "pure"])
def test_a_running_node_has_only_fenced_views_of_shared_memory(
    tmp_path, monkeypatch, segment
):
    if segment == "pure":
        monkeypatch.setattr(native, "segment", lambda: None)
    with Node(cluster="barriers", runtime_dir=str(tmp_path), linger=0) as node:
        cache = Cache("c", node=node)
        cache.set("key", 1, tags="tag")
        assert [1, 1] == [cache.get("key"), cache.get("key")]
        cache.invalidate_tags("tag")
        assert 2 == cache.get_or_load("key", lambda: 2)
        node.stats()

        assert [] == find_plain_views((node, cache))


@pytest.mark.skipif(not IS_POSIX, reason="no process shares a store here")
def test_without_the_extension_no_store_is_shared(tmp_path, monkeypatch):
    monkeypatch.setattr(native, "built", False)

    with pytest.raises(StoreUnavailable, match=r"memory barriers.*install a wheel"):
        open_store(tmp_path / "user" / "cluster", 4_000_000)
    assert [] == list(tmp_path.iterdir())
