"""Keep one of the engine's jobs from making progress, while a *patch* is in force."""

from __future__ import annotations

from meshcache.engine.cluster.calls import Calls
from meshcache.engine.invalidation.deletes import Deletes
from meshcache.engine.replication.backup_host import BackupHost
from meshcache.engine.replication.promotion import Promotions
from meshcache.store.access import LockUnavailable
from meshcache.wire.replication import CheckBackups, PushVersioned


def returning(result):
    """Return a stand-in for a task that has *result* at once."""

    def task(*_):
        yield from ()
        return result

    return task


def fail_on_lock(*_, **__):
    """Stand in for a task that finds a lock's holder paused."""
    yield from ()
    raise LockUnavailable


def claim_without_copying(patch):
    """Have partitions taken over before their entries arrive."""
    patch.setattr(Promotions, "start", returning(None))


def stop_takeovers(patch, engine=None):
    """Let one engine, or any, neither copy nor claim partitions."""
    target = engine.replication.arrivals.promotions if engine else Promotions
    patch.setattr(target, "start", fail_on_lock)


def stop_replaying_deletes(patch):
    patch.setattr(Deletes, "send", returning(set()))


def stop_backups(patch, *engines):
    """Let some engines, or all, begin no exchange with their backup hosts."""
    busy, tables = BackupHost.busy, [e.manager.store.backups for e in engines]

    def is_busy(backup):
        is_stopped = not engines or any(backup.table is table for table in tables)
        return is_stopped or busy.__get__(backup)

    patch.setattr(BackupHost, "busy", property(is_busy, busy.__set__))


def stall_calls(patch, *kinds, by=()):
    """Keep calls from being sent, so that they do not time out either.

    Return the list of those calls. Only those of the engines *by* stall, if given.
    """
    ask, stalled = Calls.ask, []

    def ask_or_stall(calls, peer, build, **options):
        is_chosen = not by or any(calls is engine.cluster.calls for engine in by)
        if is_chosen and isinstance(message := build(0, 0), kinds):
            stalled.append(message)
            while Calls.ask is not ask:
                yield 0.05
        return (yield from ask(calls, peer, build, **options))

    patch.setattr(Calls, "ask", ask_or_stall)
    return stalled


def stop_pushes(patch):
    stall_calls(patch, PushVersioned, CheckBackups)
