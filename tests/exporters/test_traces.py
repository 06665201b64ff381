"""Spans of loads, one trace wherever they run, and Sentry's spans of reads."""

from __future__ import annotations

import asyncio

import pytest

from meshcache.cache import Cache
from meshcache.engine.ops import GetTables
from meshcache.hashing import key_hash
from meshcache.redaction import redact_key, show_keys
from meshcache.runtime.metrics.tracing import trace_with

trace_sdk = pytest.importorskip("opentelemetry.sdk.trace")
sentry_sdk = pytest.importorskip("sentry_sdk")

pytestmark = pytest.mark.slow  # The clients are of the extra `dev`.


@pytest.fixture(autouse=True)
def no_tracer_afterwards(monkeypatch):
    from meshcache.exporters.sentry import _WRAPPERS

    for name in _WRAPPERS:  # Put back at the end.
        monkeypatch.setattr(Cache, name, vars(Cache)[name])
    yield
    trace_with(None)


@pytest.fixture
def remote(pair, name):
    """A call whose load the other node runs."""

    def load(n):
        return n

    made, _ = (node.cache(name).memoize(name=name, fill="owner")(load) for node in pair)
    for node in pair:
        node._runtime.call(GetTables())  # Waits for the earlier requests.
    table, there = pair[0].table(), pair[1].me.node_id
    theirs = next(
        n
        for n in range(1000)
        if table.owner_of(key_hash(made.key_for(n))).node_id == there
    )
    return lambda: made(theirs)


# --- OpenTelemetry ---------------------------------------------------------------


@pytest.fixture
def spans():
    """The spans exported to OpenTelemetry, oldest first."""
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import (
        InMemorySpanExporter,
    )

    from meshcache.exporters.opentelemetry import trace

    exporter = InMemorySpanExporter()
    provider = trace_sdk.TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace(provider)
    return exporter.get_finished_spans


def test_remote_load_joins_the_trace_of_its_caller(remote, spans, name):
    remote()
    theirs, ours = spans()

    assert [f"load {name}", f"get {name}"] == [theirs.name, ours.name]
    assert ours.context.trace_id == theirs.context.trace_id
    assert ours.context.span_id == theirs.parent.span_id
    assert theirs.parent.is_remote
    assert "fill" == ours.attributes["meshcache.tier"]


def test_a_local_hit_creates_no_span(remote, spans):
    remote()
    remote()  # The first read after the load keeps a copy.
    before = len(spans())
    remote()

    assert before == len(spans())


def test_a_span_leaves_out_an_error_text_that_quotes_the_key(solo, spans, name):
    with pytest.raises(KeyError):
        solo.cache(name).get_or_load("session-77", lambda: {}["session-77"])

    (span,) = spans()
    assert "KeyError" in span.to_json()
    assert "session-77" not in span.to_json()


def test_failed_load_sets_the_error_status_of_its_span(solo, spans, name):
    cache = solo.cache(name)
    with pytest.raises(ZeroDivisionError):
        cache.get_or_load("k", lambda: 1 / 0)
    (span,) = spans()

    assert not span.status.is_ok
    assert "ZeroDivisionError" == span.events[0].attributes["exception.type"]


# --- Sentry ----------------------------------------------------------------------


class Kept(sentry_sdk.transport.Transport):
    """A transport that records events instead of sending them."""

    def __init__(self, options=None):
        super().__init__(options)
        self.spans = []

    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "span":
                self.spans += item.payload.json["items"]


@pytest.fixture
def told():
    """The spans that Sentry is sent, as (name, attributes), oldest first."""
    from meshcache.exporters.sentry import trace

    kept = Kept()
    sentry_sdk.init(
        "http://key@localhost:1/1",
        traces_sample_rate=1.0,
        default_integrations=False,
        auto_enabling_integrations=False,
        transport=kept,
    )
    trace()

    def spans():
        sentry_sdk.flush()
        return kept.spans

    yield spans
    sentry_sdk.get_client().close()


def facts(span):
    """Return the attributes that Sentry's cache view uses."""
    values = {name: each["value"] for name, each in span["attributes"].items()}
    return values["sentry.op"], values.get("cache.key"), values.get("cache.hit")


def test_sentry_records_the_key_and_hit_status_of_each_read(solo, told, name):
    cache = solo.cache(name)
    with sentry_sdk.start_span(name="a page"):
        assert "tea" == cache.get("k", "tea")
        cache.set("k", None)
        assert cache.get("k", "tea") is None
        assert {"k": None} == cache.get_many(["k", "l"])
        assert 1 == cache.get_or_load("m", lambda: 1)
        assert 1 == asyncio.run(cache.aget_or_load("m", lambda: 1))
        assert 1 == asyncio.run(cache.aget("m"))
    *reads, page = told()

    def hide(key):
        return redact_key(f"{name}\0s{key}".encode())

    assert "a page" == page["name"]
    assert [
        ("cache.get", [f"{name}:{hide('k')}"], False),
        ("cache.get", [f"{name}:{hide('k')}"], True),
        ("cache.get", [f"{name}:{hide('k')}", f"{name}:{hide('l')}"], True),
        ("cache.get", [f"{name}:{hide('m')}"], False),
        ("cache.get", [f"{name}:{hide('m')}"], True),
        ("cache.get", [f"{name}:{hide('m')}"], True),
    ] == [facts(span) for span in reads]


def test_remote_load_joins_the_sentry_trace_of_its_caller(remote, told, name):
    with sentry_sdk.start_span(name="a page"):
        remote()
    theirs, ours, page = told()

    assert [name, name, "a page"] == [theirs["name"], ours["name"], page["name"]]
    assert 1 == len({span["trace_id"] for span in (theirs, ours, page)})
    assert ours["span_id"] == theirs["parent_span_id"]
    assert page["span_id"] == ours["parent_span_id"]


def test_a_read_through_django_is_traced_once(solo, told, name):
    seen = {"sentry.op": "cache.get", "sentry.origin": "auto.http.django"}
    with sentry_sdk.start_span(name="k", attributes=seen):
        solo.cache(name).get("k")

    assert 1 == len(told())


@pytest.mark.parametrize("shown", [False, True])
def test_sentry_gets_keys_only_on_request(solo, told, name, shown, request):
    request.addfinalizer(lambda: show_keys(enabled=False))
    show_keys(shown)
    with sentry_sdk.start_span(name="a page"):
        solo.cache(name).get("session-77")

    assert shown == ("session-77" in repr(told()))


def test_sentry_gets_no_span_outside_a_transaction(solo, told, name):
    solo.cache(name).get("k")
    solo.cache(name).get_or_load("k", lambda: 1)

    assert [] == told()
