"""Settings that keep a test run away from the cluster of a running application."""

from __future__ import annotations

import sys
from typing import Final

from meshcache.config import Keywords

STANDALONE: Final[Keywords] = {
    "bind": "127.0.0.1:0",
    "advertise": None,
    "data_port": 0,
    "seeds": (),
    "directory": False,
    "host_lane": False,
    "observer": False,
    "redis": None,
    "memcached": None,
}
"""A node with these settings has a private store, no peers and no well-known port."""


def is_django_test_run() -> bool:
    """Return whether this process runs Django tests and has not opted out of isolation.

    The command line is checked too, because settings and `AppConfig.ready` may start
    the node before Django sets up the test environment.
    """
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None:
        return False
    if settings.configured and not getattr(settings, "MESHCACHE_ISOLATE_TESTS", True):
        return False
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    program = sys.argv[0].replace("\\", "/") if sys.argv else ""
    is_command = program.endswith(("manage.py", "django-admin", "django/__main__.py"))
    return (
        (is_command and sys.argv[1:2] in (["test"], ["testserver"]))
        or hasattr(state, "saved_data")
        or "pytest_django.plugin" in sys.modules
    )
