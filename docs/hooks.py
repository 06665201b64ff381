"""Adapts the Markdown of the repository to the site that MkDocs builds."""  # noqa: INP001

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


def on_page_content(html: str, **_: object) -> str:
    """Mark the tables of settings, which `style.css` lays out for a phone."""
    head = "\n<thead>\n<tr>\n<th>setting</th>\n<th>default</th>\n<th>allowed</th>"
    return html.replace(f"<table>{head}", f"<table data-settings>{head}")
