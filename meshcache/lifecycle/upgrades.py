"""Warn if a worker has inherited a package that has been replaced since.

A server's master may import meshcache for its workers, and with it `cryptography` or
Django. A reload does not import them again. After an upgrade, a new worker therefore
has the old version's core, and reads the rest from the new version's files. That may
work until the restart, whereas a refusal would make gunicorn end its healthy workers.

An installer keeps a folder `NAME-VERSION.dist-info` beside each package.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshcache.lifecycle.servers.workers import is_in_server
from meshcache.logs import Logger

_log = Logger("meshcache.node")


def _list_installed(folder: Path) -> set[str] | None:
    """Return the names of the installer's folders in *folder*; None if unknown."""
    try:
        names = os.listdir(folder)  # noqa: PTH208 - paths would slow each fork
    except FileNotFoundError:
        return set()
    except (OSError, ValueError):
        return None
    return {name for name in names if name.endswith(".dist-info")}


_INSTALLED: Final = {
    folder: names
    for folder in (Path(str(entry)) for entry in sys.path)
    if folder.is_absolute() and (names := _list_installed(folder))
}


def _name_package(record: str) -> str:
    return record.partition("-")[0].lower().replace(".", "_")


def _is_imported(package: str, folder: Path, installed: set[str]) -> bool:
    """Look at its new files too, because a module's name may differ, as in pyzmq."""
    modules = {package}
    for record in installed:
        if _name_package(record) == package:
            with suppress(OSError, ValueError):
                files = (folder / record / "RECORD").read_text()
                modules.update(re.findall(r"(?m)^(\w+)(?:/__init__)?\.py,", files))
    return not modules.isdisjoint(sys.modules)


def warn_of_replaced_packages() -> None:
    """After a fork, name the inherited packages that have been replaced."""
    replaced: set[str] = set()
    for folder, before in _INSTALLED.items():
        if (now := _list_installed(folder)) is not None:
            gone = map(_name_package, before - now)
            replaced.update(name for name in gone if _is_imported(name, folder, now))
    if replaced and is_in_server():
        _log.warn_once(
            f"This worker has inherited an old version of {', '.join(sorted(replaced))}"
            ", and may fail or mix it with the installed one. Restart the server, "
            "because a reload keeps what its master has imported."
        )
