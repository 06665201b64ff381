"""Compiles `meshcache.native`, and adapts the README to PyPI, during a build.

The extension is optional: without a compiler or Python's headers, the build warns and
produces a pure Python package. `MESHCACHE_NATIVE=no` skips the extension, and
`MESHCACHE_NATIVE=required` makes a failed compilation an error.
"""

from __future__ import annotations

import os
import re
import sys
import sysconfig
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

FOLDER = Path("meshcache", "native")
NAME = "meshcache.native._native"
REFUSALS = {"0", "no", "false", "off"}


class ReadmeHook(MetadataHookInterface):
    """Fills in the description and the links of the package's page."""

    PLUGIN_NAME = "custom"

    def update(self, metadata: dict[str, Any]) -> None:
        """Set `readme` and `urls`. Without a `repository`, the README is unchanged."""
        text = Path(self.root, "README.md").read_text(encoding="utf-8")
        metadata["urls"] = {}
        if repository := self.config["repository"].rstrip("/"):
            tag = f"v{metadata['version']}"
            text = adapt_readme(text, repository, tag)
            metadata["urls"] = {
                "Source": repository,
                "Issues": f"{repository}/issues",
                "Changelog": f"{repository}/blob/{tag}/docs/changelog.md",
            }
        metadata["readme"] = {"content-type": "text/markdown", "text": text}


def adapt_readme(text: str, repository: str, tag: str) -> str:
    """Return the README with absolute links, and commands that install from PyPI."""

    def make_absolute(link: re.Match[str]) -> str:
        view = "raw" if link["image"] else "blob"
        return f"{link[0]}{repository}/{view}/{tag}/"

    text = re.sub(r"(?P<image>!?)\[[^][]*\]\((?!#|\w+:)", make_absolute, text)
    text = re.sub(r"Install it from a checkout.*", "Install it with pip:", text)
    return re.sub(r"'\.\[(cli|demo)\]'", r"'meshcache[\1]'", text)


class NativeHook(BuildHookInterface):
    """Adds the compiled module to a wheel, and to the checkout of an editable one."""

    PLUGIN_NAME = "custom"
    _build_dir: TemporaryDirectory[str] | None = None

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile the extension if possible, and tag the wheel for this platform."""
        inplace = version == "editable"
        self._build_dir = TemporaryDirectory(prefix="meshcache-build-")
        try:
            if inplace:
                remove_old_build(Path(self.root))
            if not should_compile():
                return
            built = compile_extension(
                Path(self.root), Path(self._build_dir.name), inplace=inplace
            )
        except Exception as error:
            if read_setting() == "required":
                raise
            self.app.display_warning(
                f"meshcache.native was not compiled, meshcache runs in Python: {error}"
            )
            return
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        if not inplace:
            build_data["force_include"][str(built)] = str(FOLDER / built.name)

    def finalize(self, *_: object) -> None:
        """Remove the temporary build directory."""
        if self._build_dir is not None:
            self._build_dir.cleanup()


def read_setting() -> str:
    """Return the normalized value of `MESHCACHE_NATIVE`."""
    return os.environ.get("MESHCACHE_NATIVE", "").strip().lower()


def should_compile() -> bool:
    """Return whether this Python supports the extension, and it is not disabled."""
    supported = sys.implementation.name == "cpython" and os.name == "posix"
    return supported and read_setting() not in REFUSALS


def remove_old_build(root: Path) -> None:
    """Remove the extension that an earlier build left in the checkout."""
    suffix = sysconfig.get_config_var("EXT_SUFFIX") or ".so"
    (root / FOLDER / f"_native{suffix}").unlink(missing_ok=True)


def compile_extension(
    root: Path, build_dir: Path, *, inplace: bool, optimization: str = "-O3"
) -> Path:
    """Compile the extension into the checkout or *build_dir*; return its path.

    With the -O2 of Debian's Python, a read of 1 MB takes half as long again.
    """
    # Imported here, so that a missing setuptools only skips the extension.
    from setuptools import Distribution, Extension  # noqa: PLC0415
    from setuptools.command.build_ext import build_ext  # noqa: PLC0415

    extension = Extension(
        NAME,
        [str(FOLDER / "module.c")],
        define_macros=[("MESHCACHE_SOURCE", f'"{source_digest(root / FOLDER)}"')],
        extra_compile_args=[optimization],
    )
    command = build_ext(Distribution({"name": "meshcache", "ext_modules": [extension]}))
    command.build_temp = str(build_dir / "objects")
    command.build_lib = str(root if inplace else build_dir)
    # Otherwise only module.c is checked, and changes in the headers are missed.
    command.force = True
    command.ensure_finalized()
    previous = Path.cwd()
    os.chdir(root)
    try:
        command.run()
    finally:
        os.chdir(previous)
    return Path(command.get_ext_fullpath(NAME))


def source_digest(folder: Path) -> str:
    """Return a digest of the C sources, by which a test detects an outdated build."""
    digest = sha256()
    for path in sorted([*folder.glob("*.c"), *folder.glob("*.h")]):
        digest.update(path.name.encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()[:16]
