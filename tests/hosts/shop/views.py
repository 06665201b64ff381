"""The model and the views of the fault run's application."""

from __future__ import annotations

import json
import os
from collections import Counter
from functools import partial

from django.contrib import auth
from django.contrib.auth.models import User
from django.contrib.sessions.backends.cached_db import SessionStore
from django.core.cache import cache, caches
from django.core.management import call_command
from django.db import connection, models
from django.http import JsonResponse
from django.urls import include, path

import meshcache
from meshcache.store.partitions import state_of
from meshcache.store.shared import Role
from tests.hosts.shop.sizes import PRODUCTS, UNTOUCHED_KEYS
from tests.hosts.shop.status import read_status

DELETE, OVERWRITE, TAG, CLEAR = KINDS = "delete", "overwrite", "tag", "clear"
UNTOUCHED = {f"untouched:{key}": f"value {key}" for key in range(UNTOUCHED_KEYS)}

tagged = meshcache.Cache("tagged", ttl=None, on_unreachable="ignore")


class Product(models.Model):
    price = models.IntegerField(default=0)

    class Meta:
        app_label = "shop"

    def __str__(self):
        return f"product {self.pk}"


def create_database():
    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        editor.create_model(Product)
    Product.objects.bulk_create(Product(pk=pk) for pk in range(PRODUCTS))
    User.objects.create(username="customer")
    connection.cursor().execute("PRAGMA journal_mode=WAL")


def kind_of(pk):
    return KINDS[pk % len(KINDS)]


def cache_of(pk):
    return caches[f"catalogue-{pk // 4 % 20}"] if kind_of(pk) == CLEAR else cache


def load_price(pk):
    return Product.objects.get(pk=pk).price


def cached_price(pk):
    if kind_of(pk) == TAG:
        return tagged.get_or_load(pk, partial(load_price, pk), tags=[f"product:{pk}"])
    return cache_of(pk).get_or_set(f"price:{pk}", partial(load_price, pk))


def price(_request, pk):
    return JsonResponse({"price": cached_price(pk)})


def raise_price(_request, pk):
    Product.objects.filter(pk=pk).update(price=models.F("price") + 1)
    if kind_of(pk) == DELETE:
        cache.delete(f"price:{pk}")
    elif kind_of(pk) == OVERWRITE:
        cache.set(f"price:{pk}", load_price(pk))
    elif kind_of(pk) == TAG:
        tagged.invalidate_tags(f"product:{pk}")
    else:
        cache_of(pk).clear()
    return JsonResponse({})


def login(request):
    auth.login(request, User.objects.get())
    return JsonResponse({"session": request.session.session_key})


def logout(request):
    auth.logout(request)
    return JsonResponse({})


def account(request):
    return JsonResponse({"logged_in": request.user.is_authenticated})


def page(request, number):
    """Read the session, and two fragments as the template tag `cache` does."""
    is_logged_in = auth.SESSION_KEY in request.session
    for key in ("fragment:menu", f"fragment:{number}"):
        if cache.get(key) is None:
            cache.set(key, "x" * 2000, 600)
    if is_logged_in and "save" in request.GET:
        request.session["last page"] = number
    return JsonResponse({"logged_in": is_logged_in})


def health(_request):
    return JsonResponse({"healthy": True})


def ready(_request):
    return JsonResponse({}, status=200 if meshcache.node().ready else 503)


def status(_request):
    return JsonResponse(read_status())


def diagnose(_request):
    node = meshcache.node()
    shared = node._runtime.store.shared
    return JsonResponse(
        {
            "node": repr(node),
            "settled": node.settled,
            "members": Counter(member.state.name for member in node.members()),
            "avoided": [
                peer.member.address
                for peer in node._runtime.upstreams._peers
                if peer.avoided
            ],
            "entries": node.stats()["store"]["entries"],
            "partitions": Counter(state_of(word).name for word in shared.floors),
            "hosts": shared.host_count,
            "backed up": shared.backed_up,
            "roles": {role.name: shared.read_role(role) for role in Role},
        }
    )


def fill(_request):
    return JsonResponse({"failed": cache.set_many(UNTOUCHED)})


def audit(request):
    """Compare what this worker reads through the cache with the database."""
    sessions = json.loads(request.body)
    return JsonResponse(
        {
            "pid": os.getpid(),
            "stale": [
                f"{kind_of(pk)} {pk}: {cached} instead of {true}"
                for pk, true in Product.objects.values_list("pk", "price")
                if (cached := cached_price(pk)) != true
            ],
            "logged_in": [s for s in sessions if auth.SESSION_KEY in SessionStore(s)],
            "untouched": len(cache.get_many(UNTOUCHED).items() & UNTOUCHED.items()),
        }
    )


urlpatterns = [
    path("price/<int:pk>", price),
    path("raise-price/<int:pk>", raise_price),
    path("page/<int:number>", page),
    path("health", health),
    path("", include("tests.hosts.shop.rush_views")),
    *(
        path(view.__name__, view)
        for view in (login, logout, account, ready, status, diagnose, fill, audit)
    ),
]
