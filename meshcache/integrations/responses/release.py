"""What tells a page from that of another endpoint, or of another release.

An endpoint is identified like a function that is memoized with `identity="release"`.
A page also depends on all of the project's templates, wherever they are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, final

from meshcache.memoized.identity.fingerprint import FunctionIdentity
from meshcache.memoized.identity.templates import digest_page_templates
from meshcache.model import UNSET
from meshcache.operations.freshness import PLAIN
from meshcache.operations.options import settings_of
from meshcache.operations.region import Region


@final
class Releases:
    """The digest of each endpoint that one cache has served.

    Attributes:
        digests: those that `compute_digest` has returned.
    """

    def __init__(self, region: Region) -> None:
        self.digests: Final[dict[object, bytes]] = {}
        self._region = region
        self._identities: dict[object, FunctionIdentity] = {}

    async def compute_digest(self, endpoint: Callable[..., Any]) -> bytes:
        """Return what is equal only for this endpoint in this release."""
        settings = settings_of({"identity": "release"}, PLAIN, UNSET)
        identity = self._identities.setdefault(
            endpoint, FunctionIdentity(endpoint, settings, self._region)
        )
        digest = await asyncio.to_thread(self._read_files, identity)
        return self.digests.setdefault(endpoint, digest)

    def _read_files(self, identity: FunctionIdentity) -> bytes:
        variant = identity.get_variant()
        if self._region.node.config.release:
            return variant
        return variant + digest_page_templates(identity.root)
