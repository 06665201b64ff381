"""Defects that a worker can plant in meshcache, to show that the rules find them."""

from __future__ import annotations

import os
import random

from meshcache import Cache, Node, native
from meshcache.operations.remote import copies
from meshcache.runtime import detached
from meshcache.store.outcomes import AwaitedLoads


def skip_copies():
    """Writes no longer tell other hosts to drop their copies."""
    native.client = lambda: None  # It would tell them.
    copies._group_by_holder = lambda *_: {}


def skip_handover():
    Node._drain = lambda *_, **__: 0


def skip_deletes():
    Cache.delete = lambda *_, **__: True


def skip_tags():
    Cache.invalidate_tags = lambda *_: None


def share_first_loads():
    """A waiter takes the invalidated result of a load that began before its call."""
    join = AwaitedLoads.join

    def join_and_trust(self, *args):
        may_wait = join(self, *args)
        self.is_new_enough = True
        return may_wait

    AwaitedLoads.join = join_and_trust


def abandon_cancelled():
    detached.DetachedWrites.add = lambda *_, **__: False


def count_twice():
    incr = Cache.incr
    Cache.incr = lambda self, key, by=1, **more: incr(self, key, 2 * by, **more)


def add_always():
    Cache.add = Cache.set


def lock_per_process():
    lock = Cache.lock
    Cache.lock = lambda self, key, ttl: lock(
        self, (hash(key) % 2, os.getpid()) if ttl else key, ttl=ttl
    )


def confuse_keys():
    get = Cache.get

    def confuse(self, key, *default):
        return get(self, "plain0:0" if random.random() < 0.2 else key, *default)

    Cache.get = confuse


def refuse_writes():
    set_many = Cache.set_many

    def refuse(self, values, *args, **options):
        if self.name == "plain":
            return [*values]
        return set_many(self, values, *args, **options)

    Cache.set_many = refuse


def leak_descriptors():
    get_or_load = Cache.get_or_load

    def leak(*args, **options):
        for _ in range(5):
            os.dup(2)
        return get_or_load(*args, **options)

    Cache.get_or_load = leak


DEFECTS = {
    plant.__name__: plant
    for plant in (
        skip_copies,
        skip_handover,
        skip_deletes,
        skip_tags,
        share_first_loads,
        abandon_cancelled,
        count_twice,
        add_always,
        lock_per_process,
        confuse_keys,
        leak_descriptors,
        refuse_writes,
    )
}
