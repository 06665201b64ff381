"""The Django views of the busiest hour."""

from __future__ import annotations

import time

from django.contrib.sessions.backends.cache import KEY_PREFIX
from django.core.cache import cache
from django.http import JsonResponse
from django.urls import path

from tests.hosts.shop import rush

SESSION_KEYS = [KEY_PREFIX + session for session in rush.SESSIONS]


def page(request):
    version, loads, failed_writes = request.session.get("version"), 0, 0

    def load_fragment():
        nonlocal loads
        loads += 1
        time.sleep(rush.LOAD_SECONDS)
        return rush.FRAGMENT

    try:
        cache.incr(f"pages:{request.COOKIES['sessionid']}", ignore_key_check=True)
    except ValueError:
        failed_writes += 1
    for name in request.GET.getlist("fragment"):
        assert rush.FRAGMENT == cache.get_or_set(name, load_fragment, rush.TTL)
    time.sleep(rush.QUERY_SECONDS)
    rush.render_page()
    if version and "save" in request.GET:
        request.session["version"] = version + 1
    return JsonResponse(
        {"version": version, "loads": loads, "failed_writes": failed_writes}
    )


def fill(_request):
    cache.set_many({key: {"version": 1} for key in SESSION_KEYS}, rush.TTL)
    cache.set_many(dict.fromkeys(rush.POPULAR_FRAGMENTS, rush.FRAGMENT), rush.TTL)
    return JsonResponse({})


def count(_request):
    return JsonResponse(
        {
            "sessions": len(cache.get_many(SESSION_KEYS)),
            "fragments": len(cache.get_many(rush.POPULAR_FRAGMENTS)),
        }
    )


urlpatterns = [path(view.__name__, view) for view in (page, fill, count)]
