"""The chain of loads that enclose the running code."""

from __future__ import annotations

import asyncio
import contextvars

import pytest

from meshcache.runtime.loading.chain import ActiveLoad, current_chain


def test_chain_is_empty_outside_loaders():
    assert () == current_chain()


def test_chain_lists_the_enclosing_loads():
    with ActiveLoad((1, 2)):
        assert (1, 2) == current_chain()
        with ActiveLoad((*current_chain(), 3)):
            assert (1, 2, 3) == current_chain()
        assert (1, 2) == current_chain()
    assert () == current_chain()


def test_exception_closes_the_scope():
    with pytest.raises(KeyError), ActiveLoad((1,)):
        raise KeyError

    assert () == current_chain()


def test_copied_context_sees_the_scope_only_while_it_is_open():
    with ActiveLoad((1,)):
        left = contextvars.copy_context()
        with ActiveLoad((1, 2)):
            deeper = contextvars.copy_context()
        assert (1,) == left.run(current_chain)
        # The link of 1 that the inner load made is closed with it.
        assert () == deeper.run(current_chain)

    assert () == left.run(current_chain)


def test_the_chain_follows_tasks_and_threads():
    async def main():
        with ActiveLoad((1,)):
            task = asyncio.create_task(asyncio.to_thread(current_chain))
            return await task

    assert (1,) == asyncio.run(main())
    assert () == current_chain()
