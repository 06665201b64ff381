"""The package's page on PyPI, as the build writes it from the README."""

import re
import shutil

import pytest

from tests.manual import ROOT

pytestmark = pytest.mark.slow

REPOSITORY = "https://example.org/owner/name"


def read_metadata(folder, repository):
    from hatchling.metadata.core import ProjectMetadata
    from hatchling.plugin.manager import PluginManager

    for name in "README.md", "LICENSE", "hatch_build.py":
        shutil.copy(ROOT / name, folder)
    text = (ROOT / "pyproject.toml").read_text()
    text = re.sub(r"(?m)^repository = .*", f'repository = "{repository}"', text)
    (folder / "pyproject.toml").write_text(text)
    return ProjectMetadata(str(folder), PluginManager())


def test_each_link_leads_to_its_file_in_the_release(tmp_path):
    metadata = read_metadata(tmp_path, REPOSITORY + "/")
    page, tag = metadata.core.readme, f"v{metadata.version}"

    links = re.findall(r"\]\(([^)#]*)", page)
    paths = [re.sub(f"^{REPOSITORY}/(blob|raw)/{tag}/", "", link) for link in links]
    assert all(link.startswith(REPOSITORY) for link in links)
    assert [] == [path for path in paths if not (ROOT / path).is_file()]
    assert f"]({REPOSITORY}/raw/{tag}/docs/images/demo.svg)" in page
    assert f"]({REPOSITORY}/blob/{tag}/docs/tutorial.md)" in page
    assert REPOSITORY == metadata.core.urls["Source"]


def test_the_page_installs_from_the_index(tmp_path):
    page = read_metadata(tmp_path, REPOSITORY).core.readme

    assert ["meshcache", "meshcache", "."] == re.findall(r"install .*'(.*)\[", page)
    assert "from a checkout" not in page


def test_without_an_address_the_page_is_the_readme(tmp_path):
    core = read_metadata(tmp_path, "").core

    assert ((ROOT / "README.md").read_text(), {}) == (core.readme, core.urls)
