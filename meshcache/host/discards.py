"""Tell an application, in one warning, that its store was discarded and why.

The process that discards a store may belong to another cluster, or be killed. So it
leaves a note beside the store's folder, which the store's next process logs.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from meshcache.host.seals import list_segment_files
from meshcache.logs import Logger
from meshcache.store.accounts import count_application_entries
from meshcache.store.counters import Counted
from meshcache.store.layout import (
    COPY,
    FLOORS_AT,
    MAGIC,
    PAGE,
    REMOVED_AT,
    Layout,
    SharedHeader,
    Words,
)

EXPIRED: Final = "it was unused for longer than linger; raise that to keep it longer"
UNSEALED: Final = (
    "the machine has rebooted, and a store outlasts that only if its last process "
    "exited normally and its host has never met another"
)
OTHER_RELEASE: Final = "it is of another release"
OTHER_KEY: Final = (
    "its cluster now runs with another secret, so it misses invalidations. To keep "
    "the entries, rotate a secret with accepted_secrets. If these are two "
    "applications, give each its own cluster name"
)
CLEANED: Final = "`meshcache clean` has removed it"
DAMAGED: Final = "its files are damaged or incomplete"

NOTE_LIFETIME: Final = 30 * 86_400
_SUFFIX: Final = ".discarded"

_log = Logger("meshcache.store", defer=True)


def count_entries(folder: Path) -> int:
    """Return about how many entries an unused store was meant to keep."""
    with suppress(OSError, ValueError, TypeError, IndexError):
        words = _read_words(folder / "shared", REMOVED_AT)
        has_handed_over = min(words[FLOORS_AT // 8 :]) >= COPY
        if has_handed_over or (
            words[SharedHeader.LIVED] and not words[SharedHeader.LINGER]
        ):
            return 0
    count = 0
    for path in list_segment_files(folder):
        with suppress(OSError, ValueError, TypeError, IndexError):
            count += _count_segment(path)
    return count


def _count_segment(path: Path) -> int:
    header = _read_words(path, PAGE)
    end = Layout.of(header).accounts_end if header[Words.MAGIC] == MAGIC else 0
    if PAGE < end <= path.stat().st_size:
        return count_application_entries([_read_words(path, end)])
    return header[Words.COUNTERS + Counted.ENTRIES]  # Another layout, or damage.


def _read_words(path: Path, size: int) -> memoryview[int]:
    with path.open("rb") as file:
        return memoryview(file.read(size)).cast("Q")


def warn_of_discard(folder: Path | None, entries: int, reason: str) -> None:
    """Log that *entries* of a store are lost, if there are any."""
    if entries > 0:
        _log.warning(
            "Discarded about %d entries of the store %s: %s.", entries, folder, reason
        )


def leave_note(folder: Path, entries: int, reason: str) -> bool:
    """Have the store's next process warn, unless there is a note; False on failure."""
    try:
        if entries > 0 and not (note := folder.with_suffix(_SUFFIX)).exists():
            note.write_text(f"{entries} {reason}", encoding="utf-8")
    except OSError:
        remove_note(folder)
        return False
    return True


def remove_note(folder: Path) -> None:
    """Remove a store's note, if it has one."""
    with suppress(OSError):
        folder.with_suffix(_SUFFIX).unlink()


def log_note(folder: Path) -> None:
    """Log and remove a store's note. The caller holds the gate."""
    with suppress(OSError, ValueError):
        entries, reason = folder.with_suffix(_SUFFIX).read_text("utf-8").split(" ", 1)
        warn_of_discard(folder, int(entries), reason)
    remove_note(folder)


def remove_old_notes(user: Path, now: float) -> None:
    """Remove the notes of this user's clusters that have not started again."""
    with suppress(OSError):
        for note in user.glob(f"*{_SUFFIX}"):
            if now > note.stat().st_mtime + NOTE_LIFETIME:
                note.unlink()
