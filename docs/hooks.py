"""Makes the README the first page of the site that MkDocs builds."""  # noqa: INP001

from __future__ import annotations

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the README, with its links made relative to `docs/`."""
    readme = (Path(__file__).parents[1] / "README.md").read_text(encoding="utf-8")
    content = readme.replace("](docs/", "](")
    files.append(File.generated(config, "index.md", content=content))
    return files
