"""What tells a page from that of another endpoint, or of another release.

An endpoint is identified like a function that is memoized with `identity="release"`.
Unlike its result, a page also depends on the project's templates.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from os import fsencode
from pathlib import Path
from typing import Any, Final, final

from xxhash import xxh3_128, xxh3_128_digest

from meshcache.memoized.identity.fingerprint import FunctionIdentity
from meshcache.memoized.identity.project import list_templates
from meshcache.model import UNSET
from meshcache.operations.freshness import PLAIN
from meshcache.operations.options import settings_of
from meshcache.operations.region import Region

_MAX_PROJECTS: Final = 64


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
        return variant + _digest_templates(identity.root, str(Path.cwd()))


@lru_cache(maxsize=_MAX_PROJECTS)
def _digest_templates(root: str, working_folder: str) -> bytes:
    """Hash the templates of a project, and those that `directory="templates"` finds."""
    files = list_templates(root)
    if not Path(working_folder).is_relative_to(root):
        files += list_templates(f"{working_folder}/templates")
    digest = xxh3_128()
    for file in map(Path, files):
        with suppress(OSError):  # No page depends on a file that cannot be read.
            digest.update(fsencode(file.name) + xxh3_128_digest(file.read_bytes()))
    return digest.digest()
