"""Compares `delete` and `update` on watched models with those of plain Django.

    python tests/integrations/generated_querysets.py FIRST_SEED LAST_SEED

Each seed gives a schema, which is created twice: one twin is watched by `depends_on`.
Both get the same rows and calls. Django is configured once per process, so
test_django_querysets.py runs this as a script.
"""

from __future__ import annotations

import random
import sys
import tempfile
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import django
from django.apps import AppConfig
from django.conf import settings
from django.db import OperationalError, connection, models, transaction
from django.db.models import Count, Exists, F, Max, OuterRef, Q, Window
from django.db.models.deletion import Collector
from django.db.models.functions import RowNumber
from django.db.models.signals import pre_delete

import meshcache
from meshcache.integrations.django import depends_on
from meshcache.testing import isolated

ROWS, CALLS = 9, 12
RULES = (*[models.CASCADE] * 6, models.SET_NULL, models.RESTRICT, models.PROTECT)
PLAIN_DELETE = Collector.delete


def create_schema(seed, prefix):
    """Return models with several paths between them, a child model and a receiver."""
    rng, tables = random.Random(seed), []
    for number in range(rng.randint(3, 5)):
        fields = {"a": models.IntegerField(), "b": models.IntegerField()}
        for link in range(rng.randint(1, 3) if tables else 0):
            fields[f"to{link}"] = models.ForeignKey(
                rng.choice(tables),
                rng.choice(RULES),
                null=True,
                related_name=f"from{number}{link}",
            )
        tables.append(create_model(f"{prefix}{seed}x{number}", models.Model, fields))
    if rng.random() < 0.3:
        tables.append(create_model(f"{prefix}{seed}child", rng.choice(tables), {}))
    if rng.random() < 0.3:
        pre_delete.connect(lambda **_: None, rng.choice(tables), weak=False)
    return tables


def create_model(name, base, fields):
    meta = type("Meta", (), {"app_label": "shop"})
    model = type(name, (base,), {"__module__": __name__, "Meta": meta, **fields})
    with connection.schema_editor() as editor:
        editor.create_model(model)
    return model


def list_links(model):
    return [field.name for field in model._meta.fields if field.name.startswith("to")]


def fill(tables, seed):
    rng, quote = random.Random(seed), connection.ops.quote_name
    with transaction.atomic():
        for model in tables:
            connection.cursor().execute(f"DELETE FROM {quote(model._meta.db_table)}")
        for model in tables:
            if model._meta.parents:
                for key in range(1, ROWS, 2):
                    model(pk=key).save_base(raw=True)
                continue
            rows = [
                model(key, rng.randrange(3), rng.randrange(4))
                for key in range(1, ROWS + 1)
            ]
            for row in rows:
                for link in list_links(model):
                    target = rng.choice([None, *range(1, ROWS + 1)])
                    setattr(row, f"{link}_id", target)
            model.objects.bulk_create(rows)


def narrow(rng, rows):
    """Return a query set with one more generated clause, under names of its own."""
    model, value, name = rows.model, rng.randrange(3), f"n{rng.randrange(10**6)}"
    reverse = [r.name for r in model._meta.related_objects if r.name.startswith("from")]
    link = rng.choice([*list_links(model), *reverse, None])
    place = Window(RowNumber(), partition_by="a", order_by=("-b", "pk"))
    higher = model.objects.filter(a=OuterRef("a"), b__gt=OuterRef("b"))
    clauses = [
        lambda: rows.filter(a=value),
        lambda: rows.exclude(b=value).order_by("-b"),
        lambda: rows.annotate(**{name: place}).filter(**{f"{name}__gt": 1 + value % 2}),
        lambda: rows.filter(Exists(higher)),
        lambda: rows.filter(pk__in=model.objects.order_by("b", "pk")[: value + 2]),
        rows.distinct,
        partial(rows.only, "b"),
    ]
    joined = [
        lambda: rows.filter(**{f"{link}__a__gte": value % 2}),
        lambda: rows.filter(Q(**{f"{link}__b": value}) | Q(a=value)),
        lambda: rows.annotate(**{name: Count(link)}).filter(**{name: value % 2}),
        lambda: rows.alias(**{name: Max(f"{link}__b")}).filter(b__lt=F(name)),
    ]
    return rng.choice(clauses + (2 * joined if link else []))()


def make_call(tables, seed):
    """Make a generated call, and return its result or the type of its error."""
    rng = random.Random(seed)
    model, kind = rng.choice(tables), rng.choice([*["delete"] * 4, "one", "update"])
    try:
        rows = model.objects.all()
        for _ in range(rng.randint(1, 3)):
            rows = narrow(rng, rows)
        with rng.choice([nullcontext, transaction.atomic])():
            if kind == "update":
                return rows.update(b=F("b") + 1)
            target = model(pk=rng.randint(1, ROWS + 1)) if kind == "one" else rows
            total, counts = target.delete()
    except Exception as error:  # noqa: BLE001 - the twins must raise the same
        return type(error)
    return total, [counts.get(each._meta.label) for each in tables]


def read_rows(tables):
    return [{row[0]: row for row in model.objects.values_list()} for model in tables]


def watch(model):
    @depends_on(model, arguments=lambda row: (row.pk,))
    @meshcache.memoize(name=model.__name__, version=1)
    def load(key):
        return key

    return load


def call_plain_django(tables, seed):
    """Return a call's outcome, and the tables that it has updated."""
    updated = set()

    def note_update(execute, sql, params, many, context):
        result = execute(sql, params, many, context)
        in_delete = len(origins) > 0
        if sql.startswith("UPDATE") and (context["cursor"].rowcount or not in_delete):
            updated.add(sql.split('"')[1])
        return result

    def delete(collector):
        origins.append(collector)
        return PLAIN_DELETE(collector)

    origins = []
    with (
        patch.object(Collector, "delete", delete),
        connection.execute_wrapper(note_update),
    ):
        return make_call(tables, seed), updated


def list_kin(model, tables):
    """Return the models that share a row with *model*."""
    return [m for m in tables if issubclass(m, model) or issubclass(model, m)]


def check_schema(seed):
    """Return how many calls of this schema invalidated some results, but not all."""
    plain, watched = create_schema(seed, "plain"), create_schema(seed, "watched")
    functions, keys, exact = [*map(watch, watched)], {*range(1, ROWS + 1)}, 0
    for call in (f"{seed} {number}" for number in range(CALLS)):
        fill(plain, call), fill(watched, call)
        before = read_rows(plain)
        for function in functions:
            [*map(function, keys)]

        outcome, updated = call_plain_django(plain, call)

        assert outcome == make_call(watched, call), call
        after = read_rows(plain)
        assert after == read_rows(watched), call
        if outcome is OperationalError:  # A failed statement may invalidate.
            continue
        for model, load, old, new in zip(plain, functions, before, after, strict=True):
            gone = {key for key in keys if load.peek(key) is meshcache.MISSING}
            kin = {each._meta.db_table for each in list_kin(model, plain)}
            wanted = keys if kin & updated else old.keys() - new.keys()
            wanted = set() if isinstance(outcome, type) else wanted
            assert wanted == gone, (call, model, outcome, wanted, gone)
            exact += 0 < len(gone) < ROWS
    return exact


def main(first, last):
    with tempfile.TemporaryDirectory() as folder, isolated():
        # Django finds reverse relations, and so cascades, only in installed apps.
        shop = AppConfig("shop", type("shop", (), {"__path__": [folder]}))
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
        settings.configure(DATABASES={"default": database}, INSTALLED_APPS=[shop])
        django.setup()
        exact = sum(map(check_schema, range(first, last + 1)))
    assert exact > 3 * (last + 1 - first), exact


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
