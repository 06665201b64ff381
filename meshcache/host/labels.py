"""Find a store whose name has changed, as it does when the secret is rotated.

A store's folder is named after its cluster and secret, and cannot be renamed while
processes use it. A label file in the folder therefore overrides the folder's name.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshcache.config.place import is_secure

__all__ = ["find_store", "label_store"]

_LABEL_FILE: Final = "label"
_PADDING: Final = "+"


def find_store(parent: Path, names: Sequence[str]) -> Path:
    """Return the store with the first of *names* that exists, or a path for a new one.

    The path lacks the layout number, as `stores.enter` expects.
    """
    labels: dict[str, str] = {}
    with suppress(OSError):
        for folder in sorted(parent.iterdir()):
            if folder.suffix[1:].isdigit() and is_secure(folder):
                labels[folder.stem] = _read_label(folder)
    for name in names:
        for stem, label in labels.items():
            if label == name:
                return parent / stem
    stem = names[0]
    while stem in labels:  # That folder belongs to a newer secret now.
        stem += _PADDING
    return parent / stem


def label_store(folder: Path, name: str) -> None:
    """Make the store in *folder* known as *name*, and no longer as anything else."""
    if _read_label(folder) != name:
        draft = folder / f"{_LABEL_FILE}.{os.urandom(8).hex()}"
        draft.touch(0o600)
        draft.write_text(name, encoding="ascii")
        draft.replace(folder / _LABEL_FILE)


def _read_label(folder: Path) -> str:
    try:
        return (folder / _LABEL_FILE).read_text(encoding="ascii")
    except (OSError, ValueError):
        return folder.stem.rstrip(_PADDING)
