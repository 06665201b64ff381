"""Each view has a sync and an async form, and answers with what it has read."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import cache
from django.http import JsonResponse
from django.urls import path
from django.utils import timezone, translation

import meshcache
from meshcache.integrations.django import depends_on

from .models import Tea

NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)
loads = Counter()


def memoize(function):
    if not settings.HAS_MESHCACHE:
        return function
    return depends_on(Tea)(meshcache.memoize(function, ttl=3600))


def activate_zone(get_response):
    def serve(request):
        with timezone.override(request.headers["x-zone"]):
            return get_response(request)

    return serve


@memoize
def load_name(number):
    loads["name"] += 1
    return Tea.objects.get(pk=number).name


@memoize
async def load_name_async(number):
    loads["async name"] += 1
    return (await Tea.objects.aget(pk=number)).name


@memoize
def load_day():
    loads["day"] += 1
    return translation.gettext("Monday")


@memoize
async def load_hour():
    loads["async hour"] += 1
    return timezone.localtime(NOON).hour


@memoize
def load_offer(number):
    loads["offer"] += 1
    return [load_name(number), load_day(), timezone.localtime(NOON).hour]


@memoize
async def load_offer_async(number):
    loads["async offer"] += 1
    day = await sync_to_async(load_day)()
    return [await load_name_async(number), day, await load_hour()]


def serve_sync(request, action, number, text):
    key, answer = f"note:{number}", None
    match action:
        case "name":
            answer = load_name(number)
        case "offer":
            answer = load_offer(number)
        case "rename":
            Tea(pk=number, name=text).save()
        case "get":
            answer = cache.get(key)
        case "set":
            cache.set(key, text)
        case "delete":
            answer = cache.delete(key)
        case "session":
            answer = request.session.get("text")
            request.session["text"] = text
        case "logout":
            request.session.flush()
    return JsonResponse({"answer": answer})


async def call_session(session, method, *arguments):
    # Sessions have async methods since Django 5.1.
    if hasattr(session, "aget"):
        return await getattr(session, f"a{method}")(*arguments)
    name = "__setitem__" if method == "set" else method
    return await sync_to_async(getattr(session, name))(*arguments)


async def serve_async(request, action, number, text):
    key, answer = f"note:{number}", None
    match action:
        case "name":
            answer = await load_name_async(number)
        case "offer":
            answer = await load_offer_async(number)
        case "rename":
            await Tea(pk=number, name=text).asave()
        case "get":
            answer = await cache.aget(key)
        case "set":
            await cache.aset(key, text)
        case "delete":
            answer = await cache.adelete(key)
        case "session":
            answer = await call_session(request.session, "get", "text")
            await call_session(request.session, "set", "text", text)
        case "logout":
            await call_session(request.session, "flush")
    return JsonResponse({"answer": answer})


urlpatterns = [
    path("sync/<action>/<int:number>/<text>", serve_sync),
    path("async/<action>/<int:number>/<text>", serve_async),
]
