"""Tests of given rows, fragments and pages; `test_django_given.py` runs them."""

# ruff: noqa: DJ008 - these models are never displayed

from __future__ import annotations

import gc
import pickle
import tempfile
import weakref
from collections import UserList
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, models, transaction
from django.db.migrations.state import ModelState, ProjectState
from django.http import HttpResponse
from django.template import Context, Template, engines
from django.template.response import TemplateResponse
from django.test import AsyncClient, Client, RequestFactory, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path
from django.views.decorators.cache import cache_page

import meshcache
from meshcache.integrations.django import MeshCache, depends_on
from meshcache.runtime.loading.chain import contexts, current_chain
from meshcache.testing import isolated

place = tempfile.TemporaryDirectory()
settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES={"default": {"BACKEND": "meshcache.integrations.django.MeshCache"}},
    DATABASES={
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{place.name}/db"}
    },
    INSTALLED_APPS=["meshcache"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
)
django.setup()
loads = []


class Tea(models.Model):
    id = models.AutoField(primary_key=True)
    price = models.DecimalField(max_digits=5, decimal_places=2)
    views = models.IntegerField(default=0)

    class Meta:
        app_label = "meshcache"

    def __cache_key__(self):
        return self.pk

    @depends_on()
    @meshcache.memoize(identity="code")
    def label(self):
        loads.append("label")
        return float(self.price)


class Opaque:
    def __init__(self, text):
        self.text = text


class Vector(Opaque):
    __hash__ = None

    def __eq__(self, other):
        raise ValueError("the truth value of an array is ambiguous")


class Stream(UserList):
    """Like Wagtail's, it completes an item when that is read."""

    __hash__ = None
    text = property(lambda self: self[0][0])

    def __init__(self, text):
        super().__init__([text])

    def __getitem__(self, index):
        self.data[index] = self.data[index].ljust(5, ".")
        return self.data[index]


class ObjectField(models.Field):
    def __init__(self, kind):
        super().__init__()
        self.kind = kind

    def db_type(self, connection):
        return "text"

    def from_db_value(self, value, *_):
        return self.kind(value)

    def get_prep_value(self, value):
        return value.data[0] if isinstance(value, Stream) else value

    def get_db_prep_value(self, value, connection, **_):
        return value.text if isinstance(value, Opaque) else self.get_prep_value(value)


class Blend(models.Model):
    id = models.AutoField(primary_key=True)
    opaque = ObjectField(Opaque)
    vector = ObjectField(Vector)
    stream = ObjectField(Stream)

    class Meta:
        app_label = "meshcache"


with connection.schema_editor() as editor:
    editor.create_model(Tea)
    editor.create_model(Blend)


@depends_on()
@meshcache.memoize(identity="code", key=lambda *_: 0)
def inspect(given, read):
    loads.append("inspect")
    return read(given)


@depends_on()
@meshcache.memoize(identity="code")
def price():
    return int(Tea.objects.get(pk=1).price)


@depends_on()
@meshcache.memoize(identity="code", key=lambda tea: tea.pk, codec="pickle")
async def wrap(tea):
    loads.append("wrap")
    return [tea]


def show_price():
    loads.append("page")
    return price()


def show(request):
    return HttpResponse(show_price())


def show_later(request):
    template = engines["django"].from_string("{{ price }}")
    return TemplateResponse(request, template, {"price": show_price})


async def show_async(request):
    from asgiref.sync import sync_to_async

    return await sync_to_async(show)(request)


def add_vary(get_response):
    def respond(request):
        response = get_response(request)
        response["Vary"] = "Cookie"
        return response

    return respond


def fail(request):
    raise ZeroDivisionError


urlpatterns = [
    path("plain", show),
    path("cached", cache_page(60)(show)),
    path("later", cache_page(60)(show_later)),
    path("async", cache_page(60)(show_async)),
]
WHOLE_SITE = [
    "django.middleware.cache.UpdateCacheMiddleware",
    "django.middleware.cache.FetchFromCacheMiddleware",
]
FRAGMENT = "{% load cache %}{% cache 60 outer %}{% cache 60 inner %}{{ value }}"
FRAGMENT += "{% endcache %}{% endcache %}"


@pytest.fixture(autouse=True)
def _fill_shop():
    with isolated():
        Tea.objects.all().delete()
        Tea.objects.bulk_create([Tea(pk=1, price=2), Tea(pk=2, price=5)])
        loads.clear()
        yield


def reprice(value, key=1):
    Tea.objects.filter(pk=key).update(price=value)


def render(value):
    return Template(FRAGMENT).render(Context({"value": value}))


def call_elsewhere(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


# --- rows ----------------------------------------------------------------------------


def test_the_check_of_a_row_is_not_counted_as_a_query():
    tea = Tea.objects.get(pk=1)

    with CaptureQueriesContext(connection) as queries:
        tea.label()

    assert (0, 2) == (len(queries), tea.label.peek())


def test_a_result_survives_writes_to_other_rows_and_columns():
    Tea.objects.get(pk=1).label()

    reprice(6, key=2)
    Tea.objects.filter(pk=1).update(views=1)

    assert (2, ["label"]) == (Tea.objects.get(pk=1).label(), loads)


def test_a_saved_value_of_another_type_is_the_same_value():
    tea = Tea.objects.create(price="1.5")

    assert [1.5, 1.5] == [tea.label(), tea.label()]
    assert ["label"] == loads


def test_a_view_that_overwrites_a_field_is_told_once_why_it_has_no_hits(caplog):
    tea = Tea.objects.get(pk=1)
    tea.price = 1

    for _ in range(50):
        assert 1 == tea.label()

    (message,) = caplog.messages
    assert "a value of Tea.price that differs from the database's" in message
    assert 2 == Tea.objects.get(pk=1).label()


def test_rows_that_are_not_saved_share_no_result():
    assert [1, 2] == [Tea(price=1).label(), Tea(price=2).label()]


def test_a_row_that_is_saved_in_a_transaction_counts_only_after_the_commit():
    tea = Tea.objects.get(pk=1)
    with transaction.atomic():
        tea.price = 3
        tea.save()
        assert 3 == tea.label()
        transaction.set_rollback(True)

    assert 2 == Tea.objects.get(pk=1).label()


def test_the_check_does_not_turn_a_transaction_of_sqlite_into_a_reader():
    tea = Tea.objects.get(pk=1)
    with connection.cursor() as cursor:
        cursor.execute("PRAGMA journal_mode=WAL")

    with transaction.atomic():
        tea.label()
        call_elsewhere(reprice, 6, 2)
        reprice(3)

    assert 3 == Tea.objects.get(pk=1).label()


def test_an_async_result_that_has_a_given_row_follows_it():
    def read():
        return async_to_sync(wrap)(Tea.objects.get(pk=1))[0].price

    assert ([2, 2], ["wrap"]) == ([read(), read()], loads)
    reprice(3)
    assert 3 == read()


@pytest.mark.parametrize("name", ["opaque", "vector", "stream"])
def test_a_value_without_a_usable_comparison_is_confirmed(name):
    key = Blend.objects.create(opaque="a", vector="a", stream="a").pk

    def read(row=None):
        row = row or Blend.objects.get(pk=key)
        return inspect(row, lambda row: getattr(row, name).text)

    assert (["a", "a"], ["inspect"]) == ([read(), read()], loads)
    old = Blend.objects.get(pk=key)
    Blend.objects.update(**{name: "b"})
    assert ["a", "b"] == [read(old), read()]


def test_an_unpickled_query_set_is_not_taken_for_a_fresh_one_with_its_id():
    inspect(Tea.objects.all(), len)
    pickled = pickle.dumps(Tea.objects.all())
    Tea.objects.create(price=1)
    fresh = [Tea.objects.all() for _ in range(200)]
    ids = {id(rows) for rows in fresh if rows}
    del fresh
    copies = [pickle.loads(pickled) for _ in range(200)]

    inspect(next(rows for rows in copies if id(rows) in ids), len)

    assert 3 == inspect(Tea.objects.all(), len)


def test_a_result_follows_an_annotation_of_raw_sql():
    sql = "select id, (select count(*) from meshcache_tea) total from meshcache_tea"

    def read():
        return inspect(Tea.objects.raw(sql)[0], lambda tea: tea.total)

    assert [2, 2, 2] == [read(), read(), read()]
    Tea.objects.create(price=1)
    assert 3 == read()


def test_a_plain_function_on_an_event_loop_follows_its_row():
    async def view():
        return (await Tea.objects.aget(pk=1)).label()

    read = async_to_sync(view)

    assert ([2, 2], ["label"]) == ([read(), read()], loads)
    reprice(3)
    assert 3 == read()


def test_a_mixin_keeps_its_own_access_to_attributes():
    class Doubling:
        def __getattribute__(self, name):
            value = super().__getattribute__(name)
            return value * 2 if name == "price" else value

    class DoubledTea(Tea, Doubling):
        class Meta:
            app_label = "meshcache"
            proxy = True

    assert 4 == inspect(DoubledTea.objects.get(pk=1), lambda tea: int(tea.price))
    reprice(3)
    assert 6 == inspect(DoubledTea.objects.get(pk=1), lambda tea: int(tea.price))


def test_the_models_of_migrations_are_freed():
    state = ProjectState({("meshcache", "tea"): ModelState.from_model(Tea)})
    model = weakref.ref(state.apps.get_model("meshcache", "tea"))

    del state
    ProjectState().apps.clear_cache()
    gc.collect()

    assert model() is None


@pytest.mark.parametrize("default", ["new", lambda: "new"])
def test_a_commit_keeps_what_get_or_set_has_stored_after_a_delete(default):
    with transaction.atomic():
        reprice(3)
        cache.delete_many(["token", "other"])
        cache.get_or_set("token", default)
        call_elsewhere(cache.set, "other", "old")
        cache.get_or_set("other", default)

    assert {"token": "new"} == cache.get_many(["token", "other"])


# --- fragments and pages -------------------------------------------------------------


@pytest.mark.parametrize("is_asgi", [False, True])
@pytest.mark.parametrize("url", ["/plain", "/cached", "/later", "/async"])
def test_a_page_is_invalidated_with_the_calls_within_it(url, is_asgi):
    with override_settings(MIDDLEWARE=WHOLE_SITE if url == "/plain" else []):
        get = async_to_sync(AsyncClient().get) if is_asgi else Client().get
        assert ([b"2", b"2"], ["page"]) == ([get(url).content for _ in "ab"], loads)
        reprice(3)
        assert b"3" == get(url).content


def test_nested_fragments_are_invalidated_with_the_calls_within_them():
    assert (["2", "2"], ["page"]) == ([render(show_price), render(show_price)], loads)
    reprice(3)
    assert "3" == render(show_price)


def test_lost_fragments_and_pages_count_for_their_cache():
    for value in 3, 4:
        render(price)
        Client().get("/cached")
        reprice(value)

    losses = meshcache.node().stats()["dependencies"]["losses"]
    assert {"meshcache_tea": 2 * 3} == losses["django"]["table"]  # Two are fragments.


def test_a_fragment_is_not_stored_if_a_commit_has_come_while_it_was_rendered():
    def read_then_commit():
        found = price()
        call_elsewhere(reprice, 3)
        return found

    assert "2" == render(read_then_commit)
    assert "3" == render(price)


def test_a_fragment_that_writes_before_its_first_call_is_stored():
    def count_then_read():
        Tea.objects.filter(pk=1).update(views=1)
        return show_price()

    price()

    assert ["2", "2"] == [render(count_then_read), render(count_then_read)]
    assert ["page"] == loads


def test_a_transaction_sees_its_own_change_in_a_fragment_and_nobody_else_does():
    render(price)

    with transaction.atomic():
        reprice(3)
        assert "3" == render(price)
        transaction.set_rollback(True)

    assert "2" == render(price)


def test_only_the_setting_makes_a_fragment_follow_its_own_queries():
    def query():
        loads.append("query")
        return int(Tea.objects.get(pk=1).price)

    with override_settings(CACHE_DEPENDS_ON=True):
        render(query)
        reprice(6, key=2)
        assert ("2", ["query"]) == (render(query), loads)
        reprice(3)
        assert "3" == render(query)
        reprice(4)
    assert "4" == render(query)
    reprice(5)
    assert "4" == render(query)


def test_the_site_wide_cache_stores_a_page_that_is_also_under_cache_page():
    middleware = [WHOLE_SITE[0], f"{__name__}.add_vary", WHOLE_SITE[1]]

    with override_settings(CACHE_DEPENDS_ON=True, MIDDLEWARE=middleware):
        client = Client(headers={"Cookie": "a=b"})
        assert {b"2"} == {client.get("/cached").content for _ in range(3)}
        assert ["page"] == loads
        reprice(3)
        assert b"3" == client.get("/cached").content


def test_a_page_that_fails_or_is_never_rendered_leaves_no_load_behind():
    with pytest.raises(ZeroDivisionError):
        cache_page(60)(fail)(RequestFactory().get("/"))
    assert not contexts

    cache_page(60)(show_later)(RequestFactory().get("/"))
    gc.collect()

    assert (set(), ()) == (contexts, current_chain())


def test_the_setting_is_refused_without_the_app():
    with (
        override_settings(CACHE_DEPENDS_ON=True, INSTALLED_APPS=[]),
        pytest.raises(ImproperlyConfigured, match="INSTALLED_APPS"),
    ):
        MeshCache("", {})
