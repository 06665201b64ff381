"""The `install` of the hooks in SQLAlchemy; see `changes`.

They wrap methods. Adding a listener makes an event raise if it is running just then,
and with the events of `Engine` a query takes a fifth longer.
"""

from __future__ import annotations

from sqlalchemy.orm import Session, SessionTransaction

from meshcache.integrations.orm.hooks import install_hooks, require_names
from meshcache.integrations.orm.sqlalchemy import (
    binds,
    connections,
    rows,
    schema,
    sessions,
)
from meshcache.operations.commits import other_writers
from meshcache.runtime.loading.ignored import unflushed_finders


def install() -> None:
    """Follow SQLAlchemy's statements, transactions, sessions and rows.

    Raises:
        ImportError, AttributeError: this version of SQLAlchemy is not supported.
    """
    require_names(Session(), "_new", "_deleted", "_flushing")
    require_names(SessionTransaction, "_state")
    install_hooks(
        [
            *schema.HOOKS,
            *binds.HOOKS,
            *connections.HOOKS,
            *rows.HOOKS,
            *sessions.HOOKS,
        ]
    )
    binds.install_binds()
    connections.session_checks.append(sessions.record_query)
    unflushed_finders.append(rows.list_unflushed_sessions)
    other_writers.append(sessions.list_other_sessions)
