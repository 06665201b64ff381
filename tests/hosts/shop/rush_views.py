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
    report, session = rush.Report(), request.session

    def load_fragment():
        with report.count_load():
            time.sleep(rush.LOAD_SECONDS)
        return rush.FRAGMENT

    names = request.GET.getlist("fragment")
    with report.time_cache_calls():
        report.version = session.get("version")
        try:
            cache.incr(f"pages:{request.COOKIES['sessionid']}", ignore_key_check=True)
        except ValueError:
            report.failed_writes += 1
        for name in names:
            assert rush.FRAGMENT == cache.get_or_set(name, load_fragment, rush.TTL)
    time.sleep(rush.QUERY_SECONDS)
    rush.render_page()
    if report.version and "save" in request.GET:
        session["version"] = report.version + 1
        with report.time_cache_calls():
            session.save()
        session.modified = False  # Or the middleware would save it again.
    return JsonResponse(vars(report))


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


urlpatterns = [path(f"rush/{view.__name__}", view) for view in (page, fill, count)]
