"""Django sites with tenants, languages and time zones, one for each function."""

import asyncio
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from itertools import product
from multiprocessing import get_context
from types import ModuleType
from unittest import TestCase
from zoneinfo import ZoneInfo

import django
import pytest
from asgiref.sync import (
    SyncToAsync,
    ThreadSensitiveContext,
    async_to_sync,
    sync_to_async,
)
from django.conf import settings
from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, connections
from django.http import HttpResponse
from django.middleware.locale import LocaleMiddleware
from django.test import RequestFactory, override_settings
from django.urls import path, reverse, set_script_prefix, set_urlconf
from django.utils import timezone, translation

import meshcache
from meshcache.testing import isolated

DELIVERY = datetime(2027, 3, 1, 23, tzinfo=UTC)
LOCALE = "django.middleware.locale.LocaleMiddleware"
loads = []


def configure(folder, key_function=None, **more):
    backend = {"BACKEND": "meshcache.integrations.django.MeshCache"}
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder}/db"}
    settings.configure(
        CACHES={"default": backend | {"KEY_FUNCTION": key_function}},
        DATABASES={"default": database},
        INSTALLED_APPS=["django.contrib.contenttypes"],
        ROOT_URLCONF="django.conf.urls.i18n",
        USE_TZ=True,
        **more,
    )
    django.setup()


def memoize(function, **options):
    def counted():
        loads.append(function)
        return function()

    name = f"{function.__name__} {len(loads)}"
    return meshcache.memoize(name=name, identity="code", **options)(counted)


def name_day():
    return translation.gettext("Monday")


def find_date():
    return timezone.localdate(DELIVERY)


def make_key(key, prefix, version):
    return f"{getattr(connection, 'tenant', 'public')}:{key}"


def count_broadcasts():
    return meshcache.node()._runtime.store.shared.tag_version


def results_vary_only_with_the_language_or_zone_that_they_read(folder):
    configure(folder)
    functions = {each: memoize(each) for each in (name_day, find_date, int)}
    both = memoize(lambda: (functions[name_day](), functions[find_date]()))
    zones = "Asia/Tokyo", "America/New_York", settings.TIME_ZONE
    for language, zone in 2 * [*product(("de", "fr", "en"), zones)]:
        with translation.override(language), timezone.override(ZoneInfo(zone)):
            assert all(plain() == cached() for plain, cached in functions.items())
            assert (name_day(), find_date()) == both()
    assert [3, 3, 1] == [*map(loads.count, functions)], loads
    assert 3 + 3 + 1 + 9 == len(loads)


def language_is_seen_after_django_has_replaced_its_local(folder):
    configure(folder)
    cached = memoize(name_day)
    with override_settings(LANGUAGE_CODE="nl"):
        for language in ("de", "fr"):
            with translation.override(language):
                assert name_day() == cached()


def language_code_of_an_ignored_request_counts(folder):
    configure(folder, MIDDLEWARE=[LOCALE])
    view = meshcache.memoize(name="view", identity="code", ignore="request")(
        lambda request: HttpResponse(request.LANGUAGE_CODE).content
    )
    site = LocaleMiddleware(lambda request: HttpResponse(view(request)))
    for language in ("de", "fr", "de"):
        request = RequestFactory().get("/", HTTP_ACCEPT_LANGUAGE=language)
        assert not hasattr(request, "LANGUAGE_CODE")
        assert language == site(request).content.decode()
    assert 2 == view.cache_info().misses


def all_results_vary_if_the_locals_cannot_be_found(folder):
    configure(folder)
    from meshcache.integrations.backends import django_locals

    django_locals._has_local = lambda _: False
    cached = memoize(name_day)
    for language in ("de", "fr", "de"):
        with translation.override(language):
            assert name_day() == cached()
    assert 2 == len(loads)


def site_s_own_language_needs_no_broadcast(folder):
    configure(folder)
    cached = memoize(name_day)
    cached.invalidate()
    cached()
    before = count_broadcasts()
    for count in (2, 3):
        cached.invalidate()
        assert (cached(), cached(), count) == ("Monday", "Monday", len(loads))
    assert before == count_broadcasts()


def call_in(language, function, *arguments):
    with translation.override(language):
        return function(*arguments)


def job_s_set_serves_all_visitors(folder):
    configure(folder, MIDDLEWARE=[LOCALE])
    rate = memoize(float)
    call_in("de", int)  # That leaves the default language active.

    rate.set(1.79)

    assert [1.79, 1.79] == [call_in(language, rate) for language in ("de", "fr")]


def request_s_set_reaches_no_other_language(folder):
    configure(folder, MIDDLEWARE=[LOCALE], LANGUAGE_CODE="en")
    unused = memoize(name_day)
    used = meshcache.memoize(name="used", identity="code")(lambda n: n and name_day())
    assert 0 == used(0)
    set_urlconf(settings.ROOT_URLCONF)  # As Django's handler does.

    call_in("en", unused.set, "Mon")
    call_in("de", used.set, "Mo", 1)

    assert ["Mon", "Montag"] == [call_in(each, unused) for each in ("en", "de")]
    assert ["Monday", "Mo"] == [call_in(each, used, 1) for each in ("en", "de")]


class Row:
    """Notes the language and the zone when it is fetched."""

    def __init__(self):
        self.text = name_day(), find_date()

    def __cache_key__(self):
        return 7


def define_opaque_functions():
    def read(row):
        loads.append(1)
        return row.text

    def define(name, function, **options):
        return meshcache.memoize(name=name, identity="code", **options)(function)

    many = meshcache.memoize_many(name="many", identity="code")(
        lambda rows: {row: read(row) for row in rows}
    )
    nested = define("nested", lambda _, rows: read(rows[0]))
    return [
        define("ignored", read, ignore="row"),
        define("keyed", read, key=lambda _: 7),
        define("argument", read),
        define("method", lambda self: read(self)),  # noqa: PLW0108
        lambda row: nested(1, (row,)),
        lambda row: many([row])[row],
    ]


def check_opaque_functions():
    functions = define_opaque_functions()
    callers = [*product((settings.LANGUAGE_CODE, "de"), ("UTC", "Asia/Tokyo"))]
    for (language, zone), function in product(3 * callers, functions):
        with translation.override(language), timezone.override(ZoneInfo(zone)):
            assert Row().text == function(Row()), (language, zone, function)
    assert len(callers) * len(functions) == len(loads)


def argument_outside_the_key_may_have_read_the_language_or_zone(folder):
    configure(folder, MIDDLEWARE=[LOCALE], TIME_ZONE="UTC")
    check_opaque_functions()


def argument_may_have_read_a_language_that_own_middleware_sets(folder):
    configure(folder, TIME_ZONE="UTC")
    check_opaque_functions()


def job_warms_opaque_calls_for_the_site_s_own_language(folder):
    configure(folder, MIDDLEWARE=[LOCALE])
    for function in (functions := define_opaque_functions()):
        function(Row())
        call_in("en", function, Row())  # What the middleware makes of "en-us".
    assert len(functions) == len(loads)


def urlconf_without_a_name_is_named_in_the_warning(folder):
    configure(folder)
    link = memoize(lambda: reverse("tea"))
    set_urlconf((path("tea", HttpResponse, name="tea"),))

    with TestCase().assertLogs("meshcache") as logs:
        assert {"/tea"} == {link() for _ in range(30)}

    assert any("its scope 'URLconf'" in line for line in logs.output), logs.output


def argument_outside_the_key_costs_a_site_with_one_language_nothing(folder):
    configure(folder)
    functions, before = define_opaque_functions(), None
    for function in 2 * functions:
        function(Row())
        before = before or count_broadcasts()
        call_in(settings.LANGUAGE_CODE, function, Row())
    assert (len(functions), before) == (len(loads), count_broadcasts())


def results_stay_when_one_call_reads_a_further_scope(folder):
    configure(folder)

    def answer(number):
        loads.append(number)
        return {-1: name_day, -2: find_date}.get(number, lambda: number)()

    one = meshcache.memoize(name="one", identity="code")(answer)
    many = meshcache.memoize_many(name="many", identity="code")(
        lambda numbers: {number: answer(number) for number in numbers}
    )
    for function in one, lambda number: many([number])[number]:
        loads.clear()
        for number in 2 * [0, -1, 1, -2, 2]:
            call_in("de", function, number)
        with timezone.override(ZoneInfo("Asia/Tokyo")):
            found = [call_in("de", function, number) for number in (0, 1, -1, -2)]
            assert [0, 1, "Montag", find_date()] == found
        assert [0, "lundi"] == [call_in("fr", function, n) for n in (0, -1)]
        assert [0, 1, 2] == [number for number in loads if number >= 0]
    one.invalidate(0), one.invalidate(1)
    assert {meshcache.MISSING} == {call_in("de", one.peek, n) for n in (0, 1)}


def value_from_set_goes_when_its_function_reads_a_further_scope(folder):
    configure(folder)
    day = meshcache.memoize(name="day", identity="code")(lambda n: n and name_day())
    day(0)
    day.set("Monday", 1)

    assert ["Montag", "Montag"] == [call_in("de", day, number) for number in (2, 1)]


def reversed_url_varies_with_the_urlconf_and_the_script_prefix(folder):
    configure(folder)
    sys.modules["staff"] = ModuleType("staff")
    sys.modules["staff"].urlpatterns = [path("staff/", int, name="set_language")]

    def link():
        return reverse("set_language")

    cached = memoize(link)
    for urlconf, prefix in 2 * [*product((None, "staff"), ("/", "/shop/"))]:
        set_urlconf(urlconf)
        set_script_prefix(prefix)
        assert link() == cached()
    assert 4 == len(loads)


def hash_key(key, prefix, version):
    return sha256(f"{prefix}:{version}:{key}".encode()).hexdigest()


def key_function_that_only_hashes_needs_no_thread(folder):
    configure(folder, hash_key)
    is_done = threading.Event()

    @meshcache.memoize(name="rate", identity="code")
    async def rate():
        return 1.79

    async def use_beside_a_query():
        query = asyncio.create_task(sync_to_async(is_done.wait)(20))
        await asyncio.sleep(0)
        await cache.aset("rate", await rate())
        assert 1.79 == await cache.aget("rate") == await rate()
        is_done.set()
        assert await query

    asyncio.run(use_beside_a_query())
    assert 1 == rate.cache_info().hits


def forked_child_finds_its_tenant_after_its_parent_has(folder):
    configure(folder, make_key)

    @meshcache.memoize(name="rate", identity="code")
    async def rate():
        return 1.79

    asyncio.run(rate())
    child = get_context("fork").Process(target=lambda: asyncio.run(rate()))
    child.start()
    child.join(30)
    code = child.exitcode
    child.kill()
    assert 0 == code


def own_scope_adds_to_the_tenant_and_the_language(folder):
    configure(folder, make_key)
    tier = threading.local()

    def describe():
        return connection.tenant, translation.get_language(), tier.name

    cached = memoize(describe, scope=lambda: tier.name)
    for connection.tenant, language, tier.name in product("ab", ("de", "fr"), "xy"):
        with translation.override(language):
            assert describe() == cached() == cached()
    assert 8 == len(loads)


def async_callers_have_the_tenant_of_the_orm_s_thread(folder):
    configure(folder, make_key)
    read_tenant = sync_to_async(lambda: connection.tenant)

    @meshcache.memoize(name="one", identity="code")
    async def one():
        loads.append(1)
        return await read_tenant()

    @meshcache.memoize_many(name="many", identity="code")
    async def many(keys):
        loads.append(1)
        return dict.fromkeys(keys, await read_tenant())

    @async_to_sync
    async def view(name):
        assert [name, name, {1: name}] == [
            await one(),
            await one.apeek(),
            await many([1]),
        ]
        await use_async_methods(name)

    for name in "abab":
        connection.tenant = name
        view(name)
        assert dict.fromkeys("abcd", name) == cache.get_many([*"abcd"])
        async_to_sync(delete_all)()
        assert {} == cache.get_many([*"abcd"])
    assert 4 == len(loads)


def define_async_functions(price):
    @meshcache.memoize(name="one", identity="code")
    async def one():
        return price()

    @meshcache.memoize_many(name="many", identity="code")
    async def many(keys):
        return dict.fromkeys(keys, price())

    return one, many


def asyncio_run_has_the_tenant_of_its_caller_s_thread(folder):
    tenant = threading.local()
    configure(folder, lambda key, *_: f"{getattr(tenant, 'name', '')}:{key}")
    one, many = define_async_functions(lambda: loads.append(1) or tenant.name)
    for tenant.name in "abab":
        assert tenant.name == asyncio.run(one()) == asyncio.run(many([1]))[1]
    assert 4 == len(loads)


async def use_async_methods(name):
    assert not await cache.ahas_key("a")
    await cache.aset("a", name)
    await cache.aset_many({"b": name, "n": 1})
    assert await cache.aadd("c", name)
    assert name == await cache.aget("a") == await cache.aget_or_set("d", name)
    assert {"b": name} == await cache.aget_many(["b"])
    assert (2, True) == (await cache.aincr("n"), await cache.atouch("n"))


async def delete_all():
    await cache.adelete("a")
    await cache.adelete_many(["b", "c", "d"])


def backend_has_the_tenant_that_a_job_sets_before_asyncio_run(folder):
    tenant = threading.local()
    configure(folder, lambda key, *_: f"{getattr(tenant, 'name', '')}:{key}")
    for tenant.name in "ab":
        asyncio.run(use_async_methods(tenant.name))
    for tenant.name in "ab":
        assert dict.fromkeys("abcd", tenant.name) == cache.get_many([*"abcd"])
        asyncio.run(delete_all())
        assert {} == cache.get_many([*"abcd"])


def concurrent_tasks_of_a_job_keep_the_tenants_of_some_keys(folder):
    tenant = threading.local()
    configure(folder, lambda key, *_: tenant.name + key if "/" in key else key)

    async def store(name):
        tenant.name = name
        await cache.aset(key="/a", value=name)

    async def work():
        await asyncio.gather(*map(store, "ab"))

    asyncio.run(work())
    assert ["a", "b"] == [cache.get("/a") for tenant.name in "ab"]


def job_stores_results_for_the_requests_of_its_tenant(folder):
    tenant = threading.local()
    configure(folder, lambda key, *_: f"{getattr(tenant, 'name', '')}:{key}")
    one, _ = define_async_functions(lambda: loads.append(1))
    tenant.name = "a"
    asyncio.run(one())
    async_to_sync(one)()
    assert 1 == len(loads)


def job_uses_its_own_tenant_if_no_thread_can_be_asked(folder):
    configure(folder, make_key)
    cache.set("a", 1)
    SyncToAsync.single_thread_executor.shutdown()  # As when Python exits.
    assert asyncio.run(cache.adelete("a"))


def backend_has_the_tenant_that_a_job_sets_in_the_orm_s_thread(folder):
    configure(folder, lambda *parts: translation.get_language() + make_key(*parts))

    async def work(name):
        await sync_to_async(setattr)(connection, "tenant", name)
        await use_async_methods(name)

    with translation.override("de"):
        for name in "ab":
            asyncio.run(work(name))
        for connection.tenant in "ab":
            assert connection.tenant == cache.get("a")


async def serve(view, *args):
    async with ThreadSensitiveContext():
        return await view(*args)


async def use_backend_without_the_cache(name):
    assert None is await cache.aset("a", name)
    assert ["b"] == await cache.aset_many({"b": name})
    assert name == await cache.aget_or_set("c", lambda: name)
    assert (0, False) == (await cache.aget("c", 0), await cache.ahas_key("c"))
    assert {} == await cache.aget_many("abc")
    assert False is await cache.adelete("d")
    await cache.adelete_many("e")
    for write in cache.aadd, cache.aincr, cache.atouch:
        with pytest.raises(ImproperlyConfigured, match="context variable"):
            await write("c", 1)


def tenant_that_middleware_sets_on_a_server_s_loop_is_not_shared(folder):
    configure(folder, make_key)
    one, many = define_async_functions(lambda: loads.append(1) or connection.tenant)

    async def view(name):
        connection.tenant = name
        assert name == await one() == (await many([1]))[1]
        await use_backend_without_the_cache(name)

    for name in "xyxy":
        for connection.tenant in name, "public":
            cache.set_many(dict.fromkeys("abcde", "old"))
        asyncio.run(serve(view, name))
        for connection.tenant in name, "public":
            assert {"c": "old"} == cache.get_many("abcde")
    assert 4 == len(loads)


def tenant_that_is_left_on_a_server_s_loop_is_not_shared(folder):
    tenant = threading.local()
    configure(folder, lambda key, *_: f"{getattr(tenant, 'name', '')}:{key}")
    session = "django.contrib.sessions.cache1"

    @meshcache.memoize(name="query", identity="code")
    async def query():
        loads.append(1)
        return await sync_to_async(getattr)(tenant, "name", None)

    async def view(name):
        if name is not None:
            await sync_to_async(setattr)(tenant, "name", name)
        assert name == await query()
        await use_backend_without_the_cache(name)
        await cache.aset(session, name)
        assert name == await cache.aget(session, 0)
        assert name == await sync_to_async(cache.get)(session, 0)

    def run_server():
        tenant.name = "the last one of a warm-up"
        cache.set("c", "secret")
        for name in "x", "y", None:
            asyncio.run(serve(view, name))

    run_server()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run_server).result()
    assert 3 == len(loads)


def tenant_that_an_earlier_job_has_left_is_not_shared(folder):
    tenant = threading.local()
    configure(folder, lambda key, *_: f"{getattr(tenant, 'name', '')}:{key}")
    read_tenant = sync_to_async(lambda: getattr(tenant, "name", None))
    one, _ = define_async_functions(lambda: getattr(tenant, "name", None))

    @meshcache.memoize(name="query", identity="code")
    async def query():
        return await read_tenant()

    async def work(name, in_orm_s_thread):
        await sync_to_async(setattr)(tenant, "name", in_orm_s_thread)
        assert (name, in_orm_s_thread) == (await one(), await query())
        await use_backend_without_the_cache(name)

    async def work_without_tenant():
        await cache.aset("rows", await read_tenant())
        return await query()

    assert None is asyncio.run(work_without_tenant())
    for tenant.name, other in "xy", "yx", "xz":
        asyncio.run(work(tenant.name, other))
    del tenant.name
    # Its queries still have the last tenant, so their results are that one's.
    assert "z" == asyncio.run(work_without_tenant())
    assert None is cache.get("rows", 0)


def requests_with_tenants_in_their_threads_start_no_further_threads(folder):
    threads = set()

    def note_thread(*parts):
        threads.add(threading.current_thread())
        return make_key(*parts)

    configure(folder, note_thread)
    one, _ = define_async_functions(lambda: loads.append(1))

    async def view(name):
        await sync_to_async(setattr)(connection, "tenant", name)
        await use_async_methods(name)
        await one()

    asyncio.run(serve(view, "x"))
    threads.clear()
    asyncio.run(serve(view, "y"))
    assert (2, 2) == (len(threads), len(loads))


def tenant_on_a_server_s_loop_is_noticed_if_only_some_keys_have_one(folder):
    configure(folder, lambda key, *_: make_key(key, *_) if "/" in key else key)

    async def view(name):
        await sync_to_async(setattr)(connection, "tenant", name)
        await cache.aset("/a", name)
        assert name == await cache.aget("/a")
        connection.tenant = "another"
        assert None is await cache.aget("/a")

    asyncio.run(serve(view, "x"))


async def serve_behind_middleware(name, view):
    @sync_to_async
    def middleware():
        connection.tenant = name
        return async_to_sync(view)()

    return await serve(middleware)


def delete_of_a_cancelled_request_keeps_its_tenant(folder):
    has_ended = threading.Event()

    def make_key_late(*parts):
        if threading.current_thread() is not threading.main_thread():
            assert hasattr(connection, "tenant") or has_ended.wait(20)
        return make_key(*parts)

    configure(folder, make_key_late)

    async def view():
        deleting = asyncio.create_task(cache.adelete("a"))
        await asyncio.sleep(0)
        deleting.cancel()
        await asyncio.sleep(0)
        await sync_to_async(int)()  # The delete has had its turn in this thread.

    async def request():
        await serve_behind_middleware("x", view)
        has_ended.set()
        await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})

    connection.tenant = "x"
    cache.set("a", "old")
    asyncio.run(request())
    assert None is cache.get("a")


def task_that_outlives_its_request_does_not_use_the_public_tenant(folder):
    configure(folder, make_key)
    one, _ = define_async_functions(lambda: loads.append(1) or len(loads))
    has_ended = asyncio.Event()

    async def work():
        await has_ended.wait()
        assert (1, 2) == (await one(), await one())
        with pytest.raises(RuntimeError):  # As its queries and Django's backends do.
            await cache.aset("a", "secret")

    async def view():
        await cache.aget("a")
        return [asyncio.create_task(work())]

    async def request():
        [task] = await serve_behind_middleware("x", view)
        has_ended.set()
        await task

    asyncio.run(request())
    assert None is cache.get("a")


def task_that_outlives_its_request_uses_keys_without_tenants(folder):
    configure(folder, lambda key, *_: key.upper())
    has_ended = asyncio.Event()

    async def work():
        await has_ended.wait()
        await cache.aset("a", 1)

    async def view():
        await cache.aget("a")
        return [asyncio.create_task(work())]

    async def request():
        [task] = await serve_behind_middleware("x", view)
        has_ended.set()
        await task

    asyncio.run(request())
    assert 1 == cache.get("a")


def query_default_tenant():
    with connection.cursor() as cursor:
        return cursor.execute("SELECT 'shop'").fetchone()[0]


def key_function_may_catch_the_error_of_a_query_on_the_loop(folder):
    def add_tenant(key, *_):
        with suppress(Exception):
            key += query_default_tenant()
        return key

    configure(folder, add_tenant)
    asyncio.run(serve(use_async_methods, "x"))
    assert "x" == cache.get("a")


def job_keeps_its_tenant_if_the_key_function_queries_for_a_default(folder):
    tenant = threading.local()
    configure(
        folder,
        lambda key, *_: key + (vars(tenant).get("name") or query_default_tenant()),
    )
    tenant.name = "x"
    asyncio.run(use_async_methods("x"))
    assert "x" == cache.get("a")


def lazy_query_set_is_stored_for_the_tenant_of_a_job(folder):
    tenant = threading.local()
    configure(folder, lambda key, *_: f"{getattr(tenant, 'name', '')}:{key}")
    from django.contrib.contenttypes.models import ContentType

    with connection.schema_editor() as editor:
        editor.create_model(ContentType)
    row, tenant.name = ContentType.objects.create(model="tea"), "a"
    asyncio.run(cache.aset("rows", ContentType.objects.all()))
    assert [row] == list(cache.get("rows"))


def sync_view_under_asgi_may_block_on_a_memoized_coroutine(folder):
    configure(folder, make_key)
    prices = [1]
    one, _ = define_async_functions(lambda: prices[-1])

    async def request():
        loop = asyncio.get_running_loop()

        @sync_to_async
        def block_on(coroutine):
            return asyncio.run_coroutine_threadsafe(coroutine, loop).result(20)

        async with ThreadSensitiveContext():
            assert 1 == await one() == await block_on(one())
            prices.append(2)
            await block_on(one.ainvalidate())
            assert 2 == await one()

    asyncio.run(request())


def sync_view_under_asgi_may_block_on_a_loop_in_another_thread(folder):
    configure(folder, make_key)
    one, _ = define_async_functions(lambda: 5)
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()

    @sync_to_async
    def view():
        return asyncio.run_coroutine_threadsafe(one(), loop).result(20)

    async def request():
        async with ThreadSensitiveContext():
            return await view()

    assert 5 == asyncio.run(request())


def refresh_in_a_worker_thread_does_not_query_without_its_tenant(folder):
    tenant = threading.local()
    configure(folder, lambda key, *_: f"{getattr(tenant, 'name', '')}:{key}")

    @meshcache.memoize(name="query", identity="code", ttl=0.05, stale=600)
    async def query():
        loads.append(await sync_to_async(getattr)(tenant, "name", "public"))
        return loads[-1]

    async def work():
        tenant.name = "a"
        await sync_to_async(setattr)(tenant, "name", "a")
        async with asyncio.timeout(20):
            while len(loads) < 3:
                assert "a" == await query()
                await asyncio.sleep(0.02)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(asyncio.run, work()).result()


def async_methods_use_the_keys_of_a_subclass(folder):
    configure(folder, make_key)
    from meshcache.integrations.django import MeshCache

    class ShopCache(MeshCache):
        def make_and_validate_key(self, key, version=None):
            return super().make_and_validate_key(f"shop/{key}", version) + "/eu"

    backend = ShopCache("shop", {"KEY_FUNCTION": make_key})

    async def write():
        await backend.aset("a", 1)
        await backend.aset_many({"b": 2, "c": 3, "d": 4})
        assert await backend.aadd("e", 5)
        assert (2, True) == (await backend.aincr("a"), await backend.atouch("b"))
        assert await backend.adelete("c")
        await backend.adelete_many(["d"])

    asyncio.run(write())
    assert {"a": 2, "b": 2, "e": 5} == backend.get_many([*"abcde"])


def sync_view_under_asgi_may_use_asyncio_run(folder):
    configure(folder, make_key)
    one, _ = define_async_functions(lambda: 5)

    async def fetch():
        async with asyncio.timeout(20):
            await cache.aset("a", 1)
            day = await cache.aget_or_set("b", ZoneInfo("UTC"))
            return await one(), await cache.aget("a"), day.key

    async def request():
        async with ThreadSensitiveContext():
            return await sync_to_async(lambda: asyncio.run(fetch()))()

    assert (5, 1, "UTC") == asyncio.run(request())


def invalidation_that_is_cancelled_while_the_orm_s_thread_is_busy_finishes(folder):
    configure(folder, make_key)
    prices, is_free = [1], threading.Event()
    one, many = define_async_functions(lambda: prices[-1])

    async def read():
        return [await one(), await many([1]), await cache.aget("a")]

    async def request():
        await cache.aset("a", 1)
        assert [1, {1: 1}, 1] == await read()
        prices.append(2)
        query = asyncio.create_task(sync_to_async(is_free.wait)(20))
        writes = one.ainvalidate(), many.ainvalidate(1), cache.adelete("a")
        tasks = [*map(asyncio.create_task, writes)]
        await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        is_free.set()
        await query
        async with asyncio.timeout(20):
            while await read() != [2, {1: 2}, None]:  # noqa: ASYNC110 - a poll
                await asyncio.sleep(0.02)

    asyncio.run(request())


def function_may_fall_back_to_its_result_in_another_language(folder):
    configure(folder)
    fallbacks = {"de-at": "de", "de": "en", "fr": "fr"}

    def translate():
        if (fallback := fallbacks.get(translation.get_language())) is None:
            return "tea"
        with translation.override(fallback):
            return cached()

    cached = memoize(translate)
    with translation.override("de-at"):
        assert "tea" == cached()
    cached = memoize(translate)
    with translation.override("fr"), suppress(meshcache.RecursiveLoad):
        raise AssertionError(cached())


def async_methods_store_lazy_query_sets(folder):
    configure(folder)
    from django.contrib.contenttypes.models import ContentType

    with connection.schema_editor() as editor:
        editor.create_model(ContentType)
    row, rows = ContentType.objects.create(model="tea"), ContentType.objects.all

    @async_to_sync
    async def view():
        assert None is await cache.aset("a", rows())
        assert await cache.aadd("b", rows())
        assert [] == await cache.aset_many({"c": rows()})
        await cache.aget_or_set("d", rows)

    view()
    ContentType.objects.all().delete()
    assert [[row.pk]] * 4 == [[each.pk for each in cache.get(key)] for key in "abcd"]


def async_refresh_closes_its_connection(folder):
    configure(folder)
    used = []

    @sync_to_async
    def query():
        connection.ensure_connection()
        used.append(connections["default"])
        return len(used)

    @meshcache.memoize(name="rate", identity="code", ttl=0.05, stale=600)
    async def rate():
        await asyncio.sleep(0.01)  # The request ends meanwhile.
        return await query()

    async def request():
        async with ThreadSensitiveContext():
            found = await rate()
            await sync_to_async(connections.close_all)()
        return found

    async def visit():
        async with asyncio.timeout(20):
            while await request() < 3:  # noqa: ASYNC110 - each is a visitor
                await asyncio.sleep(0.02)

    asyncio.run(visit())
    assert [None] * 3 == [each.connection for each in used[:3]]


def key_function_may_call_a_memoized_function(folder):
    hosts = []
    find_tenant = meshcache.memoize(name="find", identity="code")(
        lambda host: loads.append(host) or host.upper()
    )
    configure(folder, lambda key, *_: f"{find_tenant(hosts[-1])}:{key}")
    greet = meshcache.memoize(name="greet", identity="code")(lambda: hosts[-1])
    for host in "abab":
        hosts.append(host)
        assert host == greet()
    assert ["a", "b"] == loads


if __name__ == "__main__":
    with isolated(), tempfile.TemporaryDirectory() as place:
        globals()[sys.argv[1]](place)
