"""Below the lowest supported version, a message names the library and that version."""

from __future__ import annotations

import importlib.util
import sys
import tomllib
from pathlib import Path
from types import ModuleType

import pytest

from meshcache import KeyRefused, SerializationError
from meshcache.codec.keys import encode_argument
from meshcache.codec.values import MsgpackCodec
from meshcache.config.floors import FLOORS, check_floors


def install(monkeypatch, name, version):
    monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
    module.__version__ = version


def test_the_floors_are_those_of_the_extras():
    text = (Path(__file__).parents[2] / "pyproject.toml").read_text()
    extras = tomllib.loads(text)["project"]["optional-dependencies"]
    declared = {requirement for extra in extras.values() for requirement in extra}

    assert {f"{package}>={floor}" for package, floor in FLOORS.values()} <= declared


@pytest.mark.parametrize(
    ("version", "is_old"), [("2.0.9", True), ("2.0.22", False), ("2.1.0b1", False)]
)
def test_a_failed_import_names_the_floor_only_below_it(monkeypatch, version, is_old):
    install(monkeypatch, "sqlalchemy", version)

    with pytest.raises(ImportError) as caught, check_floors("sqlalchemy"):
        from sqlalchemy import Connection  # noqa: F401

    assert is_old == ("needs sqlalchemy 2.0.22 or later" in str(caught.value))


def test_an_argument_and_a_value_of_an_old_library_name_its_floor(monkeypatch):
    base = type("BaseModel", (), {"__module__": "pydantic.main"})
    model = type("Tea", (base,), {})()
    install(monkeypatch, "pydantic", "1.10.18")
    message = r"needs pydantic 2\.7 or later, but this is 1\.10\.18"

    with pytest.raises(KeyRefused, match=message):
        encode_argument([model])
    with pytest.raises(SerializationError, match=message):
        MsgpackCodec().encode([model])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        *((name, name) for name in ("cachelib", "django", "litestar", "sqlalchemy")),
        ("dogpile", "dogpile"),
        ("flask", "flask_caching"),
    ],
)
def test_an_integration_warns_of_an_old_library(monkeypatch, caplog, ours, theirs):
    library = pytest.importorskip(theirs)
    spec = importlib.import_module(f"meshcache.integrations.{ours}").__spec__
    monkeypatch.setitem(vars(library), "__version__", "0.1")
    imports = Path(spec.origin).read_text().partition("\n__all__")[0]

    exec(imports, {})

    package, floor = FLOORS[theirs]
    assert [
        f"meshcache needs {package} {floor} or later, but this is 0.1."
    ] == caplog.messages
