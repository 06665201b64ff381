"""The `install` of the hooks in SQLAlchemy; see `changes`.

They wrap methods. Adding a listener makes an event raise if it is running just then,
and with the events of `Engine` a query takes a fifth longer.
"""

from __future__ import annotations

from sqlalchemy.orm import Session, SessionTransaction

from meshcache.integrations.orm import (
    sqlalchemy_connections,
    sqlalchemy_rows,
    sqlalchemy_schema,
    sqlalchemy_sessions,
)
from meshcache.integrations.orm.hooks import install_hooks, require_names
from meshcache.operations.commits import other_writers


def install() -> None:
    """Follow SQLAlchemy's statements, transactions, sessions and rows.

    Raises:
        ImportError, AttributeError: this version of SQLAlchemy is not supported.
    """
    require_names(Session(), "_new", "_deleted", "_flushing")
    require_names(SessionTransaction, "_state")
    install_hooks(
        [
            *sqlalchemy_schema.HOOKS,
            *sqlalchemy_connections.HOOKS,
            *sqlalchemy_rows.HOOKS,
            *sqlalchemy_sessions.HOOKS,
        ]
    )
    sqlalchemy_connections.session_checks.append(sqlalchemy_sessions.record_query)
    other_writers.append(sqlalchemy_sessions.list_other_sessions)
