"""One GET request on its way through the response cache.

The application always runs in the request's own task. For a `cached` endpoint the page
is looked up at the moment the endpoint is called, so routing, middleware and guards
have run by then, also on a hit. A route that only sends `Cache-Control` offers no such
moment: it is served ahead of the application, and only if it has no guard at all.

A second task waits for the page. If that task gets the lease, the request renders the
page and passes it to that task. A background refresh replays the request without a
client.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import ClassVar, Final, NamedTuple, final

from meshcache.clock import application_time_ns
from meshcache.integrations.responses.misses import MissMonitor
from meshcache.integrations.responses.pages import (
    Index,
    PageStore,
    RenderFailed,
    Snapshot,
)
from meshcache.integrations.responses.routes import Route, Routes
from meshcache.integrations.responses.rules import (
    App,
    Headers,
    Message,
    Page,
    Receive,
    Request,
    Scope,
    Send,
    build_page,
    build_reply,
    compute_lifetime,
    find_refusal,
    list_values,
    normalize_headers,
)
from meshcache.integrations.responses.status import CacheStatus
from meshcache.logs import Logger
from meshcache.runtime.loading.chain import (
    current_chain,
    inherit_tags,
    loading,
    must_skip_store,
)

_log = Logger("meshcache.integrations")

MAX_BODY: Final = 1 << 20
"""The largest body that is stored, in bytes. A longer one passes through."""

current_exchange: Final[ContextVar[Exchange | None]] = ContextVar(
    "meshcache_exchange", default=None
)


class SkipEndpoint(BaseException):
    """Unwinds from a `cached` endpoint to the middleware, which has the page."""


class Permit(NamedTuple):
    """An endpoint's permission to store its response to one request.

    Attributes:
        ttl: seconds for which the page is fresh.
        user: the encoded per-user key; empty for a shared page.
        default_headers: added to a response that has no `Cache-Control`.
    """

    ttl: float
    user: bytes
    default_headers: Headers


@dataclass(slots=True)
class Site:
    """The state that all requests to one `ResponseCache` share."""

    app: App
    routes: Routes
    pages: PageStore
    lifespan_state: set[str] = field(default_factory=set)
    misses: MissMonitor = field(default_factory=MissMonitor)

    exists: ClassVar[bool] = False
    """Whether this process has created one."""

    def __post_init__(self) -> None:
        Site.exists = True


@final
class Exchange:
    """A request and its response. Its coroutines run on `loop`.

    Attributes:
        reached_endpoint: whether the route's own `cached` endpoint has been called.
        status: what the cache did; the response is sent through it.
    """

    def __init__(
        self,
        site: Site,
        scope: Scope,
        request: Request,
        snapshot: Snapshot,
        status: CacheStatus,
    ) -> None:
        self.loop: Final = asyncio.get_running_loop()
        self.scope: Final = scope
        self.request: Final = request
        self.status: Final = status
        self.reached_endpoint = False
        self._site = site
        self._snapshot = snapshot
        self._send: Send = status.send
        self._unrouted_scope = _copy_scope(scope)
        self._began = _now()
        self._load = loading(current_chain(), cache=site.pages.name)
        self._permit: Permit | None = None
        self._is_replay = False
        self._is_new_url = snapshot.record is None or not snapshot.record.in_use
        self._session_was_read = False
        self._lookup: asyncio.Task[Page | None] | None = None
        self._hit: Page | None = None
        # The response, while it is held back.
        self._start: Message | None = None
        self._body = bytearray()
        self._lifetime = 0.0
        # The outcome of rendering.
        self._rendered = asyncio.Event()
        self._page: Page | None = None
        self._failed = False

    @property
    def route(self) -> Route:
        """The matched route. Valid once the router has run."""
        return self._site.routes.describe_matched(self.scope)

    def find_guard(self) -> str:
        """Return why the response may depend on the caller; empty if it does not."""
        route = self.route
        if route.sees_request and not route.guard:
            for name in self.scope.get("state") or ():
                if name not in self._site.lifespan_state and str(name)[:1] != "_":
                    return f"it can read request.state.{name}"
        return route.guard

    async def run(self, receive: Receive) -> None:
        """Answer the request."""
        token = current_exchange.set(self)
        try:
            with self._load:
                await self._call_app(receive)
        finally:
            current_exchange.reset(token)
            self._rendered.set()
            if self._lookup is not None:
                self._lookup.cancel()

    async def _call_app(self, receive: Receive) -> None:
        record = self._snapshot.record
        try:
            if record and record.skips_app and not self.request.has_credentials:
                await self._look_up(record)
            if self._hit is None:
                await self._site.app(self.scope, receive, self.intercept)
        except SkipEndpoint:
            pass
        except Exception:
            if self._rendered.is_set() or not await self._release(failed=True):
                raise
            _log.exception("an endpoint failed, so its stale page was served")
        if self._hit is not None:
            await self._reply(self._hit)
        elif not self._rendered.is_set():
            await self._release()

    # --- looking up --------------------------------------------------------------

    async def find_page(self, permit: Permit) -> bool:
        """Look up the page of a `cached` endpoint; return whether it was a hit."""
        if self._lookup is not None:  # The route had no decorator until recently.
            return False
        self._permit = permit
        self.status.record_forward("uri-miss" if self._is_new_url else "miss")
        self._session_was_read = self._is_session_read()
        record = await self._update_index(set(self.route.vary), permit.ttl)
        if record is not None:
            await self._look_up(record)
        return self._hit is not None

    async def _update_index(self, vary: set[bytes], ttl: float) -> Index | None:
        vary = {name for name in vary if not self.request.is_always_keyed(name)}
        record = await self._site.pages.update_index(
            self._snapshot, vary, ttl, skips_app=self._permit is None
        )
        if record is not None:
            self._snapshot = self._snapshot._replace(record=record)
        return record

    def _build_key(self, record: Index) -> bytes:
        user = self._permit.user if self._permit else b""
        kind = b"h" if record.skips_app else b"d"
        return record.generation + kind + self.request.digest_variant(record.vary, user)

    async def _look_up(self, record: Index) -> None:
        """Wait for a cached page, or for the lease to render it in this request."""
        if self._is_replay:
            return
        key = self._build_key(record)
        local = self._site.pages.read_fresh(key)
        if local is not None and self.request.accepts(local, _now()):
            self._hit = local
            return
        if local is not None:
            self.status.record_forward("request")
        decided = asyncio.Event()

        async def render() -> Page | None:
            if decided.is_set():
                return await self._replay(record)
            decided.set()
            await self._rendered.wait()
            return await self._get_storable_page(record)

        async def fetch() -> Page | None:
            try:
                page, has_waited = await self._site.pages.fetch(key, render)
                if page is None or not self.request.accepts(page, _now()):
                    return None
                if not decided.is_set():
                    self._hit, self.status.is_collapsed = page, has_waited
                elif not self._rendered.is_set():  # `soft_timeout` has passed.
                    self.status.record_forward("stale", "soft-timeout")
                    await self._reply(page)
                return page
            finally:
                decided.set()

        self._lookup = asyncio.create_task(fetch())
        await decided.wait()

    async def _replay(self, record: Index) -> Page | None:
        """Render the page for a background refresh."""
        snapshot = await self._site.pages.take_snapshot(self._snapshot.url)
        if snapshot is None:
            return None
        scope = _copy_scope(self._unrouted_scope)
        scope["headers"] = [
            pair for pair in scope["headers"] if not pair[0].lower().startswith(b"if-")
        ]
        unseen = CacheStatus(self._site.app, scope, _discard)
        replay = Exchange(self._site, scope, self.request, snapshot, unseen)
        replay._is_replay = True
        messages: asyncio.Queue[Message] = asyncio.Queue()
        messages.put_nowait({"type": "http.request", "body": b"", "more_body": False})
        await replay.run(messages.get)
        page = await replay._get_storable_page(record)
        return page if replay._permit == self._permit else None

    async def _get_storable_page(self, record: Index) -> Page | None:
        """Return the rendered page if it may be stored under *record*, else None."""
        if self._failed:
            raise RenderFailed("the application failed to render the page")
        tags = self._load.tag_hashes
        if (
            self._page is None
            or self._load.private
            or self._load.has_unmet_condition()
            or self._snapshot.record != record
            or self._site.pages.is_invalidated(self._snapshot, tags)
        ):
            return None
        inherit_tags(tags)
        return self._page

    # --- collecting the response -------------------------------------------------

    async def intercept(self, message: Message) -> None:
        """Buffer or forward a message. This is the application's ASGI `send`."""
        kind = message["type"]
        if self._rendered.is_set():
            await self._send(message)
        elif kind == "http.response.start" and self._start is None:
            await self._begin_response(message)
        elif self._start is None:  # Early hints, for example.
            await self._send(message)
        elif (
            kind != "http.response.body"
            or len(self._body) + len(message.get("body", b"")) > MAX_BODY
        ):
            self.status.detail = "body"
            await self._release()
            await self._send(message)
        else:
            self._body += message.get("body", b"")
            if not message.get("more_body", False):
                await self._finish_response(self._start)

    async def _begin_response(self, start: Message) -> None:
        status = start["status"]
        if self._hit is not None and status == HTTPStatus.OK:
            self._rendered.set()
            await self._reply(self._hit)  # In place of the endpoint's placeholder.
            return
        if not isinstance(start.get("headers", ()), list | tuple):
            start = {**start, "headers": list(start["headers"])}
        self._start = start
        if status == HTTPStatus.OK and not start.get("trailers"):
            headers = normalize_headers(start.get("headers", ()))
            ttl = self._permit.ttl if self._permit else None
            self._lifetime = compute_lifetime(headers, ttl, _now())
            if self._lifetime and (self._permit or self._is_unguarded()):
                return
            if self._permit is not None:
                self.status.detail = find_refusal(headers) or "expired"
            elif self._lookup is not None:
                # The route no longer allows caching: stop making its requests wait.
                await self._site.pages.invalidate_url(self._snapshot.url)
        else:
            self.status.detail = self.status.detail or (
                "trailers" if status == HTTPStatus.OK else "status"
            )
        await self._release(failed=status >= HTTPStatus.INTERNAL_SERVER_ERROR)

    def _is_unguarded(self) -> bool:
        """Whether the response may be served again without calling the application."""
        return not (
            self.request.has_credentials
            or self.reached_endpoint
            or self.route.obstacle
            or self.route.has_dependencies
            or self.find_guard()
        )

    def _is_session_read(self) -> bool:
        return bool(getattr(self.scope.get("session"), "accessed", False))

    async def _finish_response(self, start: Message) -> None:
        headers, permit = normalize_headers(start.get("headers", ())), self._permit
        session = self.scope.get("session")
        # The session middleware is further out, and has not set its cookie yet.
        if session != self._unrouted_scope.get("session") or getattr(
            session, "modified", False
        ):
            self.status.detail = "session"
            await self._release(more_body=False)
            return
        vary = list_values(headers, b"vary") | self.route.vary
        reads_session = self._is_session_read() and not self._session_was_read
        if reads_session:
            vary.add(b"cookie")
        if permit and not list_values(headers, b"cache-control"):
            headers += permit.default_headers
        page = build_page(
            headers, bytes(self._body), self._lifetime, self._began, _now()
        )
        page = page._replace(reads_session=reads_session)
        leased = self._snapshot.record if self._lookup or self._is_replay else None
        record = await self._update_index(vary, self._lifetime)
        self._page = None if record is None or must_skip_store() else page
        if not self._is_replay:
            self._site.misses.record_miss(self.request, is_new_url=self._is_new_url)
        await self._end_rendering()
        if record is not None and record != leased:
            # Only the response has revealed the key.
            render = partial(self._get_storable_page, record)
            await self._site.pages.fetch(self._build_key(record), render)
        await self._reply(page)

    async def _end_rendering(self) -> Page | None:
        """Complete the load, if this request has one, and return its result."""
        self._load.open = False
        self._rendered.set()
        return None if self._lookup is None else await self._lookup

    async def _release(self, *, failed: bool = False, more_body: bool = True) -> bool:
        """Let the response pass through. Returns whether a stale page replaced it."""
        was_hit, self._hit, self._failed = self._hit is not None, None, failed
        stale = await self._end_rendering()
        if failed and stale is not None and not was_hit:
            self.status.record_forward("stale", "error")
            await self._reply(stale)
            return True
        if self._start is not None:
            await self._send(self._start)
        if self._body or not more_body:
            body, self._body = bytes(self._body), bytearray()
            await self._send(
                {"type": "http.response.body", "body": body, "more_body": more_body}
            )
        return False

    async def _reply(self, page: Page) -> None:
        """Send *page* as the only response to this request."""
        if self._hit is not None:
            self._site.misses.record_hit(self.request)
            self.status.record_hit(page, _now())
        send, self._send, self._hit = self._send, _discard, None
        if page.reads_session and hasattr(self.scope.get("session"), "mark_accessed"):
            self.scope["session"].mark_accessed()  # Its middleware then adds `Vary`.
        for message in build_reply(page, self.request, _now()):
            await send(message)


def _copy_scope(scope: Scope) -> Scope:
    copied = dict(scope)
    for name in ("state", "session", "fastapi"):
        if isinstance(original := scope.get(name), dict):
            copied[name] = copy(original)
            if hasattr(original, "__dict__"):  # Filling a session marks it modified.
                copied[name].__dict__ = dict(vars(original))
    return copied


async def _discard(_message: Message) -> None:
    """Drop a message that has no client to go to."""


def _now() -> float:
    return application_time_ns() / 1e9
