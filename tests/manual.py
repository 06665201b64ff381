"""Reads the examples of the manual, for the tests that run them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"

FOLLOWED = {
    "tutorial": "",
    "guides/django": "django environ gunicorn",
    "guides/fastapi": "fastapi uvicorn",
    "guides/frameworks": "celery dogpile flask_caching gunicorn litestar rq uvicorn",
    "guides/orm": "django sqlalchemy",
    "guides/testing": "",
}
"""The pages whose files and commands are followed, with the modules that they need."""

_BLOCK = re.compile(r"^```(\S*)[^\n]*\n(.*?)^```", re.MULTILINE | re.DOTALL)
_TITLE = re.compile(r"\{?# (at the end of )?([\w/]*\.\w+)(?: #\})?\n")


class Block(NamedTuple):
    """A code block. Its first line may name a *file*, which it fills or *extends*."""

    language: str
    text: str
    file: str
    extends: bool


def list_blocks(page: Path) -> list[Block]:
    blocks = []
    for language, text in _BLOCK.findall(page.read_text(encoding="utf-8")):
        end, file = title.groups() if (title := _TITLE.match(text)) else ("", "")
        blocks.append(Block(language, text, file, extends=bool(end)))
    return blocks
