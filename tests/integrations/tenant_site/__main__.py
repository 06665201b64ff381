"""Sends the same requests in each run, and prints their answers and the loads.

The arguments are the folder of PostgreSQL's socket, and "meshcache" or "plain". The
plain site has no decorators, and keeps its values and sessions in Django's own backend.
"""

from __future__ import annotations

import asyncio
import json
import sys
from random import Random
from typing import NamedTuple

import django
import httpx
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connection

SHOPS, NUMBERS = ("acme", "initech"), (1, 2)
READS = "name", "offer", "offer", "get"
WRITES = "set", "set", "delete", "session", "session", "session", "logout"


class Request(NamedTuple):
    shop: str
    language: str
    zone: str
    path: str

    def build(self):
        headers = {"accept-language": self.language, "x-zone": self.zone}
        return {"url": f"http://{self.shop}.test/{self.path}", "headers": headers}


def configure(folder, has_meshcache):
    backend = "django.core.cache.backends.locmem.LocMemCache"
    if has_meshcache:
        backend = "meshcache.integrations.django.MeshCache"
    cache = {"BACKEND": backend, "KEY_FUNCTION": "django_tenants.cache.make_key"}
    database = {"ENGINE": "django_tenants.postgresql_backend", "NAME": "postgres"}
    database |= {"HOST": folder, "PORT": 5432, "USER": "postgres"}
    apps = ["django_tenants", "django.contrib.contenttypes", __package__]
    apps += ["meshcache"] * has_meshcache
    settings.configure(
        ALLOWED_HOSTS=[".test"],
        CACHES={"default": cache, "sessions": cache | {"LOCATION": "sessions"}},
        DATABASES={"default": database},
        DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
        DEBUG_PROPAGATE_EXCEPTIONS=True,
        HAS_MESHCACHE=has_meshcache,
        INSTALLED_APPS=apps,
        MIDDLEWARE=[
            "django_tenants.middleware.main.TenantMainMiddleware",
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.middleware.locale.LocaleMiddleware",
            f"{__package__}.urls.activate_zone",
        ],
        ROOT_URLCONF=f"{__package__}.urls",
        SECRET_KEY="test",
        SESSION_CACHE_ALIAS="sessions",
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        SHARED_APPS=apps,
        TENANT_APPS=[__package__],
        TENANT_DOMAIN_MODEL="tenant_site.Domain",
        TENANT_MODEL="tenant_site.Shop",
        TIME_ZONE="UTC",
        USE_TZ=True,
    )
    django.setup()


def create_shops():
    from django_tenants.utils import schema_context

    from .models import Domain, Shop, Tea

    with connection.cursor() as cursor:
        for schema in ("public", *SHOPS):
            cursor.execute(f"DROP SCHEMA IF EXISTS {schema} CASCADE")
            cursor.execute(f"CREATE SCHEMA {schema}")
    with connection.schema_editor() as editor:
        editor.create_model(Shop)
        editor.create_model(Domain)
    for name in SHOPS:
        shop = Shop.objects.create(schema_name=name)
        Domain.objects.create(domain=f"{name}.test", tenant=shop)
        with schema_context(name):
            with connection.schema_editor() as editor:
                editor.create_model(Tea)
            for number in NUMBERS:
                Tea.objects.create(pk=number, name=f"tea {number} of {name}")


def draw_request(random, actions):
    view, action = random.choice(["sync", "async"]), random.choice(actions)
    return Request(
        shop=random.choice(SHOPS),
        language=random.choice(["en", "de"]),
        zone=random.choice(["UTC", "Asia/Tokyo"]),
        path=f"{view}/{action}/{random.choice(NUMBERS)}/{random.randrange(10**6)}",
    )


async def visit():
    """Yield each request and its answer. Under ASGI, the reads of a turn overlap."""
    random = Random(0)
    wsgi = httpx.Client(transport=httpx.WSGITransport(get_wsgi_application()))
    transport = httpx.ASGITransport(get_asgi_application())
    asgi = httpx.AsyncClient(transport=transport, cookies=wsgi.cookies.jar)

    async def send(server, request):
        if server == "ASGI":
            response = await asgi.get(**request.build())
        else:
            response = await asyncio.to_thread(wsgi.get, **request.build())
        return " ".join([server, *request]), response.raise_for_status().json()

    for turn in range(1, 81):
        server = random.choice(["WSGI", "ASGI"])
        actions = WRITES if turn % 25 else ["rename"]
        yield await send(server, draw_request(random, actions))
        reads = [send(server, draw_request(random, READS)) for _ in range(5)]
        for answer in await asyncio.gather(*reads):
            yield answer


async def collect_answers():
    return [answer async for answer in visit()]


def main():
    folder, mode = sys.argv[1:]
    configure(folder, has_meshcache=mode == "meshcache")
    from .urls import loads

    create_shops()
    print(json.dumps({"answers": asyncio.run(collect_answers()), "loads": loads}))


if __name__ == "__main__":
    main()
