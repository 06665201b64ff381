"""One process of the shop: `create` fills its database, and `visit` measures it."""

import argparse
import csv
import hashlib
import json
import re
import subprocess
import sys
import time
from datetime import UTC, datetime
from decimal import Decimal
from itertools import cycle, islice
from pathlib import Path

import django

django.setup()

# ruff: noqa: E402 - the models need Django to be set up
from django.conf import settings
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection
from django.forms import model_to_dict
from django.test import Client
from oscar.apps.address.models import Country
from oscar.apps.catalogue import models as catalogue
from oscar.apps.catalogue.models import Category, Product
from oscar.apps.catalogue.reviews.models import ProductReview
from oscar.apps.offer.models import Range
from oscar.apps.order.models import Order
from oscar.apps.partner.models import StockRecord
from oscar.test.factories import create_offer

PRODUCTS = 60
PAGES = (
    *("/browse/", "/browse/?page=2", "/browse/1/", "/offers/sale/"),
    *("/catalogue/book-1_1/", "/catalogue/book-2_2/"),
)
VARYING = re.compile(rb'(csrfmiddlewaretoken" value="|name="created" content=")[^"]+')


def write_catalogue(numbers, price):
    path = Path(settings.SHOP_FOLDER, "catalogue.csv")
    with path.open("w") as file:
        csv.writer(file).writerows(
            (
                *("Book", f"Shelf {n % 3} > Row {n % 2}", n, f"Book {n}"),
                *(f"About {n}", "Depot", n, price + n, 50),
            )
            for n in numbers
        )
    return str(path)


def create(size):
    call_command("migrate", verbosity=0)
    call_command("migrate", "oscar_shop", "zero", verbosity=0)
    numbers = range(1, size * PRODUCTS + 1)
    call_command("oscar_import_catalogue", write_catalogue(numbers, 5))
    Country.objects.create(iso_3166_1_a2="GB", name="UK", is_shipping_country=True)
    User.objects.create_superuser("admin")
    sale = Range.objects.create(name="Sale")
    for product in Product.objects.filter(pk__lte=10):
        sale.add_product(product)
        Product.objects.get(pk=1).recommended_products.add(product.pk + 10)
    offer = create_offer("Sale", product_range=Range.objects.create(name="None"))
    offer.condition.range = sale
    offer.condition.save()
    catalogue.ProductClass.objects.get().attributes.create(name="Pages", code="pages")


# --- the writes ----------------------------------------------------------------------


def post(client, url, data):
    response = client.post(url, data)
    assert 302 == response.status_code, (url, response.context.get("errors"))


def check_out(number=1):
    client, orders = Client(), Order.objects.count()
    post(client, f"/basket/add/{number}/", {"quantity": 1})
    post(client, "/checkout/", {"username": "a@example.com", "options": "anonymous"})
    address = {"first_name": "A", "last_name": "B", "line1": "1", "line4": "London"}
    post(client, "/checkout/shipping-address/", address | {"postcode": "N1 9GU"})
    client.get("/checkout/shipping-method/")
    post(client, "/checkout/preview/", {"action": "place_order"})
    assert orders + 1 == Order.objects.count()


def open_admin():
    client = Client()
    client.force_login(User.objects.get(username="admin"))
    return client


def edit_price_in_admin(number=2):
    record = StockRecord.objects.get(pk=number)
    data = {k: v for k, v in model_to_dict(record).items() if v is not None}
    url = f"/admin/partner/stockrecord/{number}/change/"
    post(open_admin(), url, data | {"price": record.price + 1})


def rename_category_in_admin():
    data = {"name": "Top shelf", "slug": "top", "is_public": "on"}
    data |= {"treebeard_position": "first-child", "_position": "first-child"}
    post(open_admin(), "/admin/catalogue/category/1/change/", data)


def delete_product_in_admin():
    post(open_admin(), "/admin/catalogue/product/7/delete/", {"post": "yes"})


def run_command(*arguments):
    command = [sys.executable, "-m", "django", *arguments, "--verbosity", "0"]
    subprocess.run(command, check=True, capture_output=True)


def approve_review():
    review = ProductReview(product_id=1, score=4, title="Good", body="Read it.")
    review.status = review.APPROVED
    review.save()
    review.date_created = datetime(2026, 1, 1, tzinfo=UTC)  # The page shows it.
    review.save()


def set_attribute():
    product = Product.objects.get(pk=1)
    product.attr.pages = "320"
    product.save()


def update_stock_in_bulk():
    records = [*StockRecord.objects.filter(pk__lte=5)]
    for record in records:
        record.price += Decimal("0.5")
    StockRecord.objects.bulk_update(records, ["price"])


def run_sql():
    with connection.cursor() as cursor:
        cursor.execute("UPDATE partner_stockrecord SET num_in_stock = 0 WHERE id = 3")


def add_option():
    option = catalogue.Option.objects.create(name="Dedication", code="dedication")
    Product.objects.get(pk=4).product_options.add(option)


WRITES = {
    "a checkout": check_out,
    "a price in the admin": edit_price_in_admin,
    "a category in the admin": rename_category_in_admin,
    "a deletion in the admin": delete_product_in_admin,
    "an import by another process": lambda: run_command(
        "oscar_import_catalogue", write_catalogue((1, 2, 25, 1_000_000), 9)
    ),
    "a review": approve_review,
    "an attribute": set_attribute,
    "a recommendation": lambda: Product.objects.get(pk=2).recommended_products.add(30),
    "an option": add_option,
    "a product in a range": lambda: Range.objects.get(name="Sale").add_product(
        Product.objects.get(pk=40)
    ),
    "a moved category": lambda: Category.objects.get(pk=4).move(
        Category.objects.get(pk=1), "last-child"
    ),
    "an update": lambda: Product.objects.filter(pk__in=(5, 6)).update(title="Atlas"),
    "a bulk update": update_stock_in_bulk,
    "raw SQL": run_sql,
    "a migration by another process": lambda: run_command("migrate", "oscar_shop"),
}


# --- the visits ----------------------------------------------------------------------


def read_page(url):
    """Return a digest of the page, as a new visitor gets it."""
    response = Client().get(url, follow=True)
    assert 200 == response.status_code, url
    return hashlib.sha256(VARYING.sub(rb"\1", response.content)).hexdigest()


def read_cpu_time():
    """Return the CPU time of this process, and of Redis if that is used."""
    seconds = time.process_time()
    if settings.SHOP_CACHE in {"cachalot", "cacheops"}:
        import redis

        with redis.Redis.from_url(settings.REDIS) as server:
            used = server.info("cpu")
        seconds += used["used_cpu_sys"] + used["used_cpu_user"]
    return seconds


def list_pages(size):
    """Return `PAGES`, and as many again for each further 60 products."""
    pages = [*PAGES]
    for part in range(1, size):
        pages += (f"/browse/?page={3 * part + page}" for page in (1, 2))
        pages += f"/browse/1/?page={part + 1}", "/offers/sale/"
        numbers = part * PRODUCTS + 1, part * PRODUCTS + 2
        pages += (f"/catalogue/book-{number}_{number}/" for number in numbers)
    return pages


def measure(rounds, size, writes, interval=20):
    """Return the CPU time and the queries of a page, with a write before *interval*."""
    seconds = 0.0
    queries = []
    pages = cycle(list_pages(size))

    def count(execute, sql, *more):
        queries.append(sql)
        return execute(sql, *more)

    for number, write in zip(range(rounds * 20 // interval), cycle(writes)):
        write(10 + number % 30 + number % size * PRODUCTS)
        client, started = Client(), read_cpu_time()
        with connection.execute_wrapper(count):
            for url in islice(pages, interval):
                client.get(url)
                client.cookies.clear()
        seconds += read_cpu_time() - started
    return {"ms": seconds * 50 / rounds, "queries": len(queries) / 20 / rounds}


def visit(rounds, size):
    for url in (*PAGES, *PAGES, *list_pages(size)):
        read_page(url)
    writes = check_out, edit_price_in_admin
    figures = {
        "warm": measure(rounds, size, [lambda _: None]),
        "a write in 20": measure(rounds, size, writes),
        "a write in 5": measure(rounds, size, writes, 5),
    }
    pages = {"nothing": [*map(read_page, PAGES)]}
    for name, write in WRITES.items():
        write()
        pages[name] = [*map(read_page, PAGES)]
    print(json.dumps(figures | {"pages": pages}))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["create", "visit"])
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--size", type=int, default=1)
    options = parser.parse_args()
    if options.action == "create":
        create(options.size)
    else:
        visit(options.rounds, options.size)
