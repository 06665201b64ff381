"""Invalidation of memoized functions when rows of Django models change."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from django.conf import settings
from django.db import close_old_connections, transaction
from django.db.models.signals import post_delete, post_save

from meshcache.integrations.changes import ArgumentsOf, Forget, Forgetful
from meshcache.operations.around import around_loads

__all__ = ["depends_on"]

F = TypeVar("F", bound=Forgetful)


def depends_on(*models: type, arguments: ArgumentsOf = None) -> Callable[[F], F]:
    """Have a memoized function forget when rows of *models* change; a decorator.

        @depends_on(Tea, arguments=lambda tea: (tea.name,))
        @meshcache.memoize
        def price(name: str) -> float: ...

    Put it above `memoize`. It hears of `save` and `delete`, once the transaction is
    committed. As Django's signals it hears nothing of `QuerySet.update` and the bulk
    methods, nor of a process that has not imported the function.

    Args:
        *models: classes of models.
        arguments: takes a changed row and returns the arguments of the call that
            depends on it. By default the values for all arguments are forgotten.
    """

    def watch(function: F) -> F:
        def changed(instance: Any, using: str, **_: Any) -> None:
            forget = Forget.after(function, arguments, instance)
            pending = transaction.get_connection(using).run_on_commit
            if not pending or pending[-1][1] != forget:
                transaction.on_commit(forget, using)

        for model in models:
            for signal in (post_save, post_delete):
                signal.connect(changed, sender=model, weak=False)
        return function

    return watch


@around_loads
@contextmanager
def _as_a_request() -> Iterator[None]:
    """Give back the connections that a load behind a reader has opened."""
    if not settings.configured:  # This process has no Django but for its import.
        yield
        return
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()
