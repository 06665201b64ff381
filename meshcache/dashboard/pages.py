"""What a browser is answered: the page, its data, or why not.

A dashboard has no login. So unless it is told that something stands before it, it
answers requests of this machine alone: from a loopback address, to a name that stands
for one (else any page that the user opens could have its own name point here and read
along), and not passed on by a proxy.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Mapping
from hashlib import sha256
from http import HTTPStatus
from pathlib import Path
from typing import Final, NamedTuple, final
from urllib.parse import parse_qs

from meshcache.config.address import parse
from meshcache.dashboard.watch import Watch

__all__ = ["Answer", "Pages", "is_local"]

_PAGE: Final = Path(__file__).with_name("page.html")
_FORWARDED: Final = frozenset({"forwarded", "x-forwarded-for", "x-real-ip", "via"})
_READING: Final = frozenset({"GET", "HEAD"})

TO_OTHERS: Final = """\
The dashboard answers this machine alone, as it has no login.

From elsewhere, forward the port: ssh -L 7950:localhost:7950 HOST
Or say that others may see it: `meshcache dashboard --insecure --bind ...`.
"""


class Answer(NamedTuple):
    """A response, whole."""

    status: HTTPStatus
    headers: dict[str, str]
    body: bytes


def is_local(client: str | None, headers: Mapping[str, str]) -> bool:
    """Whether a request comes from this machine, and was meant for it.

    Args:
        client: the address that it came from, if that is known.
        headers: by their names in lower case.
    """
    if client is None or not _FORWARDED.isdisjoint(headers):
        return False
    try:
        came = parse(f"[{client}]" if ":" in client else client, default_port=1)
        meant = parse(headers.get("host", ""), default_port=80)
    except ValueError:
        return False
    return came.loopback and meant.loopback


@final
class Pages:
    """Answers requests for a dashboard. Thread-safe.

    Args:
        watch: has what is shown.
        names: whether keys are shown, and not just hashes of them.
        public: whether everybody is answered.
    """

    def __init__(self, watch: Watch, *, names: bool, public: bool) -> None:
        self._watch = watch
        self._names = names
        self._public = public
        self._page = _PAGE.read_bytes()
        inline = {
            f"{kind}-src": _hashes(self._page, tag)
            for kind, tag in (("script", b"script"), ("style", b"style"))
        }
        rules = {"default-src": "'none'", "connect-src": "'self'", **inline}
        rules |= {"img-src": "data:", "base-uri": "'none'", "form-action": "'none'"}
        rules |= {"frame-ancestors": "'none'"}
        self._headers = {
            "Cache-Control": "no-store",
            "Content-Security-Policy": "; ".join(f"{k} {v}" for k, v in rules.items()),
            "Referrer-Policy": "no-referrer",
            "X-Content-Type-Options": "nosniff",
        }

    def answer(
        self,
        method: str,
        path: str,
        query: str,
        headers: Mapping[str, str],
        client: str | None,
    ) -> Answer:
        """Return the response to a request.

        Args:
            method: as in "GET".
            path: below where the dashboard is.
            query: what follows the question mark.
            headers: by their names in lower case.
            client: the address that it comes from; None if that is not known.
        """
        if not self._public and not is_local(client, headers):
            return self.answer_text(HTTPStatus.FORBIDDEN, TO_OTHERS)
        if method not in _READING:
            return self.answer_text(HTTPStatus.METHOD_NOT_ALLOWED, "It only looks.\n")
        if path in {"", "/"}:
            return self._answer(HTTPStatus.OK, "text/html", self._page)
        if path != "/data":
            return self.answer_text(HTTPStatus.NOT_FOUND, "There is one page: /\n")
        asked = parse_qs(query)
        try:
            after = float(asked.get("after", ["0"])[0])
        except ValueError:
            return self.answer_text(
                HTTPStatus.BAD_REQUEST, "after= is a time in seconds.\n"
            )
        epoch = asked.get("table", [""])[0]
        shown = self._watch.look(after, epoch, names=self._names)
        body = json.dumps(shown, separators=(",", ":")).encode()
        return self._answer(HTTPStatus.OK, "application/json", body)

    def answer_text(self, status: HTTPStatus, text: str) -> Answer:
        """Return a plain-text response with the dashboard's security headers."""
        return self._answer(status, "text/plain", text.encode())

    def _answer(self, status: HTTPStatus, kind: str, body: bytes) -> Answer:
        own = {
            "Content-Type": f"{kind}; charset=utf-8",
            "Content-Length": str(len(body)),
        }
        return Answer(status, self._headers | own, body)


def _hashes(page: bytes, tag: bytes) -> str:
    """Return the hashes by which a browser knows what is the page's own."""
    found = re.findall(b"<%b>(.*?)</%b>" % (tag, tag), page, re.DOTALL)
    digests = [b64encode(sha256(each).digest()).decode() for each in found]
    return " ".join(f"'sha256-{digest}'" for digest in digests)
