"""Read a trace: a text file with one key per line, plain or compressed with gzip."""

from __future__ import annotations

import gzip
import io
import json
import zlib
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

__all__ = ["TraceError", "read_trace"]

MAX_LINES: Final = 2_000_000
"""Lines after this many are ignored."""
MAX_LINE_LENGTH: Final = 65_536

_GZIP_MAGIC: Final = b"\x1f\x8b"
_EXPECTED: Final = "a trace is text with one key per line"


class TraceError(Exception):
    """The file cannot be replayed."""


def read_trace(path: Path) -> list[str]:
    """Return the keys in order. The content decides the format, not the file name."""
    try:
        with path.open("rb") as file:
            is_gzip = file.peek().startswith(_GZIP_MAGIC)
            keys = _read_keys(gzip.GzipFile(fileobj=file) if is_gzip else file, path)
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise TraceError(f"{path} is a truncated or damaged gzip file") from error
    except OSError as error:
        raise TraceError(f"{path} cannot be read: {error.strerror}") from error
    if not keys:
        raise TraceError(f"{path} has no keys; {_EXPECTED}")
    return keys


def _read_keys(file: io.BufferedReader | gzip.GzipFile, path: Path) -> list[str]:
    encoding = json.detect_encoding(file.peek(4))
    keys = []
    # Escaping keeps keys in a legacy encoding distinct, which is all that matters.
    with io.TextIOWrapper(file, encoding, errors="backslashreplace") as text:
        lines = iter(partial(text.readline, MAX_LINE_LENGTH + 1), "")
        for number, line in enumerate(islice(lines, MAX_LINES), 1):
            if "\0" in line:
                raise TraceError(f"{path}: line {number} has binary data; {_EXPECTED}")
            if len(line) > MAX_LINE_LENGTH:
                raise TraceError(f"{path}: line {number} is too long; {_EXPECTED}")
            if key := line.strip():
                keys.append(key)
    return keys
