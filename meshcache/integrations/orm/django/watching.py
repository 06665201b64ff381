"""Installs the hooks that only a project with `depends_on` gets."""

from __future__ import annotations

from meshcache.integrations.orm.django.objects import watch_objects
from meshcache.integrations.orm.django.renderings import find_reader, watch_renderings
from meshcache.integrations.orm.keys import watch_keys
from meshcache.integrations.orm.tables import open_record
from meshcache.operations.frameworks import follow_frameworks, unsupported


def watch_loads() -> None:
    """Follow the objects that loads are given, and Django's fragments and pages."""
    follow_frameworks()
    if "orm.django.install" not in unsupported:
        watch_objects()
        watch_renderings()


def watch_project() -> None:
    """Do that, and make writes invalidate, before this process knows a function."""
    watch_keys(open_record(None))
    watch_loads()


def apply_setting() -> None:
    """Do that if the project has `CACHE_DEPENDS_ON`."""
    if find_reader() is not None:
        watch_project()
