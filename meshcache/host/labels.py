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

from meshcache.config.runtime_dir import is_secure
from meshcache.host.files import map_existing
from meshcache.store.layout import PAGE, SharedHeader

_LABEL_FILE: Final = "label"
_PADDING: Final = "+"


def find_store(parent: Path, names: Sequence[str]) -> Path:
    """Return the most recently used store with one of *names*, or a path for a new one.

    The path lacks the layout number, as `stores.open_store` expects.
    """
    labels = _list_labels(parent)
    if matches := [folder for folder, label in labels.items() if label in names]:
        return parent / max(matches, key=_read_last_use).stem
    stem, taken = names[0], {folder.stem for folder in labels}
    while stem in taken:  # That folder belongs to another secret now.
        stem += _PADDING
    return parent / stem


def label_store(folder: Path, names: Sequence[str]) -> None:
    """Give the store in *folder* the first of *names*, and retire others with any.

    Those miss every invalidation from now on, so no process may find them again.
    """
    os.utime(folder)
    for other, label in _list_labels(folder.parent).items():
        if label in names and other.stem != folder.stem:
            _write_label(other, "")
    if _read_label(folder) != names[0]:
        _write_label(folder, names[0])


def _list_labels(parent: Path) -> dict[Path, str]:
    labels = {}
    with suppress(OSError):
        for folder in parent.iterdir():
            if folder.suffix[1:].isdigit() and is_secure(folder):
                labels[folder] = _read_label(folder)
    return labels


def _read_last_use(folder: Path) -> tuple[int, int]:
    """Return the second of a store's last heartbeat, and when it was last entered."""
    try:
        header = memoryview(map_existing(folder / "shared"))[:PAGE].cast("Q")
        return header[SharedHeader.LIVED], folder.stat().st_mtime_ns
    except (OSError, ValueError, TypeError, IndexError):
        return 0, 0


def _write_label(folder: Path, name: str) -> None:
    draft = folder / f"{_LABEL_FILE}.{os.urandom(8).hex()}"
    draft.touch(0o600)
    draft.write_text(name, encoding="ascii")
    draft.replace(folder / _LABEL_FILE)


def _read_label(folder: Path) -> str:
    try:
        return (folder / _LABEL_FILE).read_text(encoding="ascii")
    except (OSError, ValueError):
        return folder.stem.rstrip(_PADDING)
