"""Where the code of a compiled or packaged program is.

Nuitka and PyInstaller give each module a `__file__` that need not exist. The code is in
an extension module or in the program's executable, which the release must then cover.
"""

from __future__ import annotations

import sys
from functools import cache
from hashlib import file_digest
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Final

_RUNNING: Final = Path("/proc/self/exe")
"""The executable of this process, even after a deploy has replaced its file."""


def find_program_folder() -> str | None:
    """Return the folder of a packaged program; None under an ordinary interpreter.

    A program in one file unpacks its modules into a new folder at each start.
    """
    compiled = getattr(sys.modules.get("__main__"), "__dict__", {}).get("__compiled__")
    if compiled is not None:
        return str(getattr(compiled, "containing_dir", ""))
    return str(Path(sys.executable).parent) if getattr(sys, "frozen", False) else None


@cache
def digest_executable() -> str:
    """Return the digest of the running executable.

    Raises:
        ValueError: it cannot be read.
    """
    is_nuitka = hasattr(sys.modules.get("__main__"), "__compiled__")
    named = Path(sys.argv[0] if is_nuitka else sys.executable)
    try:
        with (_RUNNING if sys.platform == "linux" else named).open("rb") as file:
            return file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise ValueError(
            f"its executable cannot be read ({error}); set release="
        ) from error


def find_code_file(file: str, package: str) -> tuple[str, str]:
    """Return where a module's code is, and its package there.

    That is its own file, unless an extension module has taken its place.

    Raises:
        ValueError: there is none, as for a module that was loaded from memory.
    """
    if file.startswith("<"):  # The walk has read all of a script from a pipe.
        return file, package
    for path in (own := Path(file).absolute(), *own.parents):
        if path.is_file():  # If it is a parent, it is an archive.
            return file, package
        for suffix in EXTENSION_SUFFIXES:
            if (extension := path.parent / f"{path.stem}{suffix}").is_file():
                return str(extension), package if path is own else ""
    raise ValueError(f"{file} cannot be read; set release=")
