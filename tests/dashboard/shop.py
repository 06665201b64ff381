"""A small Django shop, in which each sale ends all product cards.

    python tests/dashboard/shop.py DATABASE HOST

It runs as the host of that name, and takes a command from each line of its input.
"""

from __future__ import annotations

import random
import socket
import sys
import time
from contextlib import suppress
from threading import Thread

import django
from django.conf import settings
from django.db import OperationalError, connection, models
from django.utils import translation

import meshcache
from meshcache.integrations.django import depends_on

socket.gethostname = lambda: sys.argv[2]
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}}
)
django.setup()


class Product(models.Model):  # noqa: DJ008 - it is never displayed
    name = models.CharField(max_length=40)

    class Meta:
        app_label = "shop"


class Stock(models.Model):  # noqa: DJ008
    count = models.IntegerField()

    class Meta:
        app_label = "shop"


class Notice(models.Model):  # noqa: DJ008
    class Meta:
        app_label = "shop"


@depends_on(Product, arguments=lambda product: (product.pk,))
@meshcache.memoize(name="shop:product_card")
def product_card(pk: int) -> str:
    return f"{Product.objects.get(pk=pk).name}: {Stock.objects.get(pk=pk).count}"


@meshcache.memoize(name="shop:category_page")
def category_page(number: int) -> list[str]:
    cards = [product_card(pk) for pk in range(10 * number, 10 * number + 10)]
    return [str(translation.get_language()), *cards]


@depends_on()
@meshcache.memoize(name="shop:offer")
def offer(pk: int) -> tuple[int, int]:
    return Stock.objects.get(pk=pk).count, Notice.objects.count()


def create() -> None:
    with connection.schema_editor() as editor:
        editor.create_model(Product)
        editor.create_model(Stock)
        editor.create_model(Notice)
    Product.objects.bulk_create(Product(pk, f"secret tea {pk}") for pk in range(200))
    Stock.objects.bulk_create(Stock(pk, 1000) for pk in range(200))


def join(peers: str) -> None:
    node = meshcache.node().wait_ready(peers=int(peers), timeout=60)
    deadline = time.monotonic() + 60
    while not node.settled and time.monotonic() < deadline:
        time.sleep(0.05)


def browse(page: str) -> None:
    category_page(int(page))


def sell() -> None:
    Stock.objects.filter(pk=3).update(count=models.F("count") - 1)


def rename() -> None:
    Product(3, "another secret tea").save()


def trade(rounds: str) -> None:
    """Write the stock 20 times as often as the notices, and read both in between."""
    for step in range(20 * int(rounds)):
        for pk in 1, 2, 3:
            offer(pk)
        sell()
        if step % 20 == 10:
            Notice.objects.create()


def serve() -> None:
    """Browse in the background until the input ends."""

    def visit() -> None:
        profiles = meshcache.Cache("profiles", ttl=20)
        while True:
            with suppress(OperationalError):
                category_page(int(random.paretovariate(1)) % 20)
                product_card(int(random.paretovariate(0.5)) % 200)
            profiles.get_or_load(int(random.paretovariate(0.4)) % 3000, dict)
            time.sleep(0.002)

    Thread(target=visit, daemon=True).start()


for line in sys.stdin:
    command, *arguments = line.split()
    globals()[command](*arguments)
    print("done", flush=True)
