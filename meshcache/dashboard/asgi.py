"""The dashboard as an ASGI application, for FastAPI, Starlette, Litestar or Django.

app.mount("/cache", Dashboard(token=os.environ["DASHBOARD_TOKEN"]))
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Awaitable, Callable, MutableMapping
from hmac import compare_digest
from http import HTTPStatus
from inspect import isawaitable
from typing import Any, Final, TypeAlias, final

from meshcache.dashboard.pages import PageResponse, Pages, Watch
from meshcache.errors import ConfigError
from meshcache.nodes import Node, node

__all__ = ["Dashboard"]

_Message: TypeAlias = MutableMapping[str, Any]

_NOT_CONFIGURED: Final = """\
This dashboard has no access rule, so it refuses all requests.

Mount it as Dashboard(token=...) or Dashboard(authorize=...), or as
Dashboard(public=True) behind your own login.
"""


@final
class Dashboard:
    """An ASGI application that shows the cluster of this process's node.

    It refuses all requests unless *token*, *authorize* or *public* is given. A loopback
    peer is not trusted, because a reverse proxy is one.

    A worker polls the members from when the page is opened until ten minutes after the
    last request. Each worker has its own history, and shows the whole cluster.

    Args:
        of: returns the node; by default this process's node.
        names: show the hottest keys instead of their hashes.
        public: answer all requests. Use it behind your own login.
        token: a secret that clients send as a bearer token or as the password of HTTP
            Basic authentication.
        authorize: takes the ASGI scope and returns whether to answer; may be async.

    Raises:
        ConfigError: an access rule is invalid, or more than one is given.
    """

    def __init__(
        self,
        of: Callable[[], Node] = node,
        *,
        names: bool = False,
        public: bool = False,
        token: str | None = None,
        authorize: Callable[[_Message], bool | Awaitable[bool]] | None = None,
    ) -> None:
        if bool(public) + (token is not None) + (authorize is not None) > 1:
            raise ConfigError("Dashboard takes only one of token=, authorize=, public=")
        if token is not None and (type(token) is not str or not token.strip()):
            raise ConfigError("the dashboard's token must be a non-empty string")
        if authorize is not None and not callable(authorize):
            raise ConfigError("authorize= must be a function of the ASGI scope")
        self._public = public
        self._token = None if token is None else token.strip().encode()
        self._authorize = authorize
        self._pages = Pages(Watch(of), names=names, public=True)

    async def __call__(
        self,
        scope: _Message,
        receive: Callable[[], Awaitable[_Message]],
        send: Callable[[_Message], Awaitable[None]],
    ) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            return
        # ASGI includes the mount point in `path`. Litestar appends a slash.
        path = scope["path"].removeprefix(scope.get("root_path", "")).strip("/")
        query = scope["query_string"].decode("latin-1")
        refusal = await self._check_access(scope)
        status, headers, body = refusal or self._pages.answer(
            scope["method"], f"/{path}", query, {}, None
        )
        encoded = [(k.lower().encode(), v.encode()) for k, v in headers.items()]
        await send(
            {"type": "http.response.start", "status": status.value, "headers": encoded}
        )
        body = b"" if scope["method"] == "HEAD" else body
        await send({"type": "http.response.body", "body": body})

    async def _check_access(self, scope: _Message) -> PageResponse | None:
        """Return the response that refuses a request, or None to answer it."""
        refuse = self._pages.answer_text
        if self._token is not None:
            if compare_digest(_read_token(scope), self._token):
                return None
            answer = refuse(HTTPStatus.UNAUTHORIZED, "Use the token as the password.\n")
            answer.headers["WWW-Authenticate"] = 'Basic realm="meshcache"'
            return answer
        if self._authorize is not None:
            verdict = self._authorize(scope)
            allowed = await verdict if isawaitable(verdict) else verdict
            return None if allowed else refuse(HTTPStatus.FORBIDDEN, "Access denied.\n")
        return None if self._public else refuse(HTTPStatus.FORBIDDEN, _NOT_CONFIGURED)


def _read_token(scope: _Message) -> bytes:
    """Return a request's bearer token or Basic password; empty if it has neither."""
    headers: dict[bytes, bytes] = {k.lower(): v for k, v in scope["headers"]}
    scheme, _, credentials = headers.get(b"authorization", b"").partition(b" ")
    if scheme.lower() == b"basic":
        try:
            return b64decode(credentials).partition(b":")[2]
        except ValueError:
            return b""
    return credentials.strip() if scheme.lower() == b"bearer" else b""
