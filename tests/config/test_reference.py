"""The generated configuration reference."""

import os
import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import pytest

import meshcache
from meshcache.config import Config
from meshcache.config.reference import reference
from meshcache.config.setting import Setting

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "reference" / "settings.md"


def test_the_page_is_up_to_date():
    assert PAGE.read_text(encoding="utf-8") == reference(), (
        "run: python -m meshcache.config > docs/reference/settings.md"
    )


def test_the_page_has_a_row_for_each_setting():
    rows = [line for line in reference().splitlines() if line.count(" | ") == 3]

    for spec in fields(Config):
        (row,) = (row for row in rows if row.startswith(f"| `{spec.name}` |"))
        assert f"| `MESHCACHE_{spec.name.upper()}`<br>" in row


@pytest.mark.slow
def test_module_prints_the_reference_page():
    found = subprocess.run(
        [sys.executable, "-m", "meshcache.config"],
        cwd=ROOT,
        capture_output=True,
        check=True,
        text=True,
        encoding="utf-8",
        timeout=30,
    )

    assert reference() == found.stdout


DESCRIBED_DEFAULTS = {
    "an eighth of max_bytes, at most 1GiB": lambda config: config.max_bytes // 8,
    "10 times request_timeout": lambda config: 10 * config.request_timeout,
    "1s, or half of a heartbeat_timeout of up to 1s": lambda _: 1.0,
}


def test_each_default_is_what_a_running_node_uses(monkeypatch, tmp_path):
    for variable in [name for name in os.environ if name.startswith("MESHCACHE_")]:
        monkeypatch.delenv(variable)
    rows = (line.split(" | ") for line in reference().splitlines())
    printed = {row[0].split("`")[-2]: row[1] for row in rows if "<br>" in row[-1]}
    # The one setting that keeps this node away from a real cluster named "default".
    assert meshcache.Node().config.runtime_dir is None
    del printed["runtime_dir"]

    with meshcache.Node(runtime_dir=tmp_path) as node:
        config = node._require_runtime().config

    for name in printed.keys() & Config.__dataclass_fields__.keys():
        text, used = printed[name], getattr(config, name)
        setting = Setting.of(Config.__dataclass_fields__[name])
        if text in DESCRIBED_DEFAULTS:
            assert DESCRIBED_DEFAULTS[text](config) == used, name
        elif used is None:
            assert setting.none == text, name
        elif used in ((), ""):
            assert text in {"none", "''"}, name
        else:
            assert used == setting.read(name, text.replace(",", "")), name
