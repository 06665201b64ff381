"""Keys stay out of logs and error messages."""

from __future__ import annotations

import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

import meshcache
from meshcache import redaction
from meshcache.redaction import redact_key, show_keys

SECRET = "session-77"


async def load_async(key):
    return key


def load_itself(cache):
    return cache.get_or_load(SECRET, lambda: load_itself(cache))


@pytest.mark.parametrize(
    "fail",
    [
        lambda cache: cache.incr(SECRET, initial=None),
        lambda cache: cache.set(SECRET, "text") and cache.incr(SECRET),
        lambda cache: cache.get(SECRET * 10_000),
        lambda cache: cache.set(SECRET, bytes(cache.node.config.max_value_bytes + 1)),
        lambda cache: cache.get_many([(SECRET, 1), (SECRET, True)]),
        lambda cache: cache.get_or_load(1, partial(load_async, SECRET)),
        load_itself,
    ],
)
def test_errors_do_not_quote_the_key(solo, name, fail):
    with pytest.raises((meshcache.MeshCacheError, TypeError)) as raised:
        fail(solo.cache(name))

    assert SECRET not in str(raised.value)


def test_keys_are_shown_on_request(solo, name, request):
    request.addfinalizer(lambda: show_keys(enabled=False))
    show_keys()

    with pytest.raises(meshcache.KeyMissing, match=SECRET):
        solo.cache(name).incr(SECRET, initial=None)


@pytest.mark.slow
def test_another_process_cannot_recompute_the_hash():
    program = f"from {redaction.__name__} import *; print(redact_key({SECRET!r}))"
    other = subprocess.check_output([sys.executable, "-c", program], text=True).strip()

    assert redact_key(SECRET) == redact_key(SECRET) != redact_key("other")
    assert re.fullmatch("#[0-9a-f]{16}", other)
    assert other != redact_key(SECRET)


def test_no_message_formats_a_key_directly():
    # The key of a time zone is its name, and that of a step is part of a program.
    quoting = re.compile(
        r"\{(?!zone\.|step\.)(\w+\.)*(key|keys|near_key)(\[[^]]*\])?!r"
    )
    package = Path(meshcache.__file__).parent
    # The command line repeats the key that its user has typed.
    sources = (p for p in package.rglob("*.py") if p.parent.name != "cli")

    assert [] == [p.name for p in sources if quoting.search(p.read_text())]
