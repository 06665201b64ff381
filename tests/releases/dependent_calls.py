"""A Django site for `application.py`, which runs on this release and the previous."""

from decimal import Decimal
from enum import IntEnum

import django
from django.conf import settings
from django.utils import translation

import meshcache
import meshcache.testing
from meshcache.integrations.django import depends_on

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    MIDDLEWARE=["django.middleware.locale.LocaleMiddleware"],
)
django.setup()


class Shelf(django.db.models.Model):  # noqa: DJ008 - it is never displayed
    class Meta:
        app_label = "shop"


class Tea(django.db.models.Model):  # noqa: DJ008 - it is never displayed
    shelves = django.db.models.ManyToManyField(Shelf)

    class Meta:
        app_label = "shop"


# Each process has its own copy of one database, so this is no write to its tables.
with meshcache.testing.isolated(), django.db.connection.schema_editor() as editor:
    editor.create_model(Shelf)
    editor.create_model(Tea)

database = {"price": 0}
cache = meshcache.Cache("site", ttl=3600)
SHARED = {"scope": None}


class Kind(IntEnum):
    GREEN = 4


def memoize(name, function, **options):
    return cache.memoize(name=name, identity="code", **options)(function)


def query(tea, page=1):
    meshcache.tag("teas")
    return database["price"]


scoped = memoize("scoped", query)
bare = memoize("bare", lambda: query(0))
mixed = memoize("mixed", lambda teas: query(0))
shared = memoize("shared", query, **SHARED)
flagged = memoize("flagged", query, **SHARED)
spoken = memoize("spoken", lambda tea: (translation.get_language(), query(tea)))
owned = []
total = memoize("total", lambda tea: scoped(tea))  # noqa: PLW0108
outer = memoize("outer", lambda: shared(4), **SHARED)
many = cache.memoize_many(name="many", identity="code")(
    lambda teas: {tea: query(tea) for tea in teas}
)
watched = depends_on(Tea, arguments=lambda tea: (tea.pk,))(memoize("watched", query))

READS = {
    "scoped": lambda: [scoped(4), scoped(4.0), scoped(Decimal("4.00"))],
    "bare": lambda: [bare()],
    "mixed": lambda: [mixed([]), mixed([4.0])],
    "shared": lambda: [shared(4), shared(4.0), shared(Kind.GREEN)],
    "flagged": lambda: [flagged(4, True), flagged(4, 1)],
    "spoken": lambda: [spoken(4)[1]],
    "many": lambda: [many([4])[4], many([4.0])[4.0]],
    "watched": lambda: [watched(4), watched("4")],
    "outer": lambda: [outer()],
}
WRITES = [
    ("scoped", lambda: scoped.invalidate(4)),
    ("scoped", lambda: scoped.set(database["price"], 4)),
    ("scoped", lambda: scoped.refresh(4)),
    ("scoped", scoped.invalidate_all),
    ("bare", bare.invalidate),
    ("mixed", lambda: [mixed.invalidate([]), mixed.invalidate([4])]),
    ("shared", lambda: shared.invalidate(4)),
    ("shared", lambda: shared.invalidate(Decimal("4.0"))),
    ("flagged", lambda: flagged.invalidate(4, 1)),
    ("flagged", lambda: flagged.invalidate("4", True)),
    ("spoken", lambda: spoken.invalidate(4)),
    ("many", lambda: many.invalidate(4)),
    ("watched", lambda: Tea(pk=4).save()),
    ("watched", lambda: Tea.objects.filter(pk=4).update(id=4)),
    ("watched", lambda: Tea.objects.create().shelves.add(Shelf.objects.create())),
    ("outer", lambda: cache.invalidate_tags("teas")),
    ("outer", cache.clear),
]


def read(name):
    prices = set()
    for language in ("de", "en"):
        with translation.override(language):
            prices.update(READS[name]())
    return sorted(prices)


def define_owned(number):
    options = {"fill": "owner", "version": number}
    owned.append(memoize("owned", lambda tea: translation.get_language(), **options))
    return owned[-1]


def call_in(language, function, *teas):
    with translation.override(language):
        return [*map(function, teas)]


def speak(language):
    with translation.override(language):
        return spoken(4)[0]
