"""Record the public surface of meshcache, and compare it with an earlier record.

    python tests/releases/surface.py > tests/releases/surfaces/VERSION.txt

Record with the `dev` extra installed. Each line has an item, a colon and its traits:

    0:key        takes `key` as its first positional argument
    key=         takes `key` by keyword
    key!         requires the keyword-only argument `key`
    *, **        takes any further positional or keyword arguments
    needs<=2     requires two positional arguments
    min<=1       a setting's lower bound
    max>=9       its upper bound
    is:KeyError  an exception's base class
    (a,b)        the fields of a named tuple

A later release may add items and traits, widen bounds and require less.

A record freezes its names. So it has only those that the reference lists as stable,
with their members, and those that an earlier record already has.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import inspect
import pkgutil
import re
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from inspect import Parameter
from pathlib import Path
from typing import get_origin

from click.testing import CliRunner

import meshcache
from meshcache.cli import main as cli
from meshcache.config import PRESETS

Surface = dict[str, list[str]]

RECORDS = sorted(Path(__file__).with_name("surfaces").glob("*.txt"))
REFERENCE = Path(__file__).parents[2] / "docs" / "reference"
MODULES = ["", ".testing", ".testing.plugin", ".dashboard.asgi"]
PACKAGES = ["integrations", "exporters"]
PUBLIC_MEMBER = re.compile(
    r"[^_].*|__(call|contains|(get|set|del)item|iter|len|a?enter|a?exit)__"
)
NOT_INSTALLED = "not-installed"
"""The trait of a module whose framework is missing, so that it cannot be checked."""


def describe_callable(function) -> list[str]:
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return []
    traits, required = ["async" if inspect.iscoroutinefunction(function) else "sync"], 0
    for position, each in enumerate(p for p in parameters if p.name != "self"):
        is_required = each.default is each.empty
        match each.kind:
            case Parameter.POSITIONAL_ONLY:
                traits.append(f"{position}:")
                required += is_required
            case Parameter.POSITIONAL_OR_KEYWORD:
                traits += [f"{position}:{each.name}", f"{each.name}="]
                required += is_required
            case Parameter.KEYWORD_ONLY:
                traits += [f"{each.name}=", *[f"{each.name}!"] * is_required]
            case Parameter.VAR_POSITIONAL:
                traits.append("*")
            case Parameter.VAR_KEYWORD:
                traits += expand_keywords(function, each)
    return [*traits, f"needs<={required}"]


def expand_keywords(function, parameter) -> list[str]:
    """List the keys of `**options: Unpack[Options]`."""
    name = str(parameter.annotation).removeprefix("Unpack[").removesuffix("]")
    options = getattr(sys.modules.get(function.__module__), name, None)
    return [f"{k}=" for k in sorted(getattr(options, "__optional_keys__", ()))] or [
        "**"
    ]


def is_ours(thing) -> bool:
    return getattr(thing, "__module__", "").startswith("meshcache")


def describe_class(path, cls) -> Surface:
    traits = [] if issubclass(cls, enum.Enum) else describe_callable(cls)
    if issubclass(cls, BaseException):
        traits += [f"is:{base.__name__}" for base in cls.__mro__[1:-2]]
    if issubclass(cls, tuple):
        traits.append(f"({','.join(cls._fields)})")
    names = set(getattr(cls, "__members__", ()))
    for base in filter(is_ours, cls.__mro__):
        names.update(vars(base), inspect.get_annotations(base))
    surface = {path: traits}
    for name in filter(PUBLIC_MEMBER.fullmatch, names):
        member = getattr(cls, name, None)
        is_method = inspect.isfunction(inspect.unwrap(member)) or inspect.ismethod(
            member
        )
        surface[f"{path}.{name}"] = describe_callable(member) if is_method else []
    return surface


def describe_module(name) -> Surface:
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError as error:
        return {} if error.name.startswith("meshcache") else {name: [NOT_INSTALLED]}
    surface = {}
    for export in getattr(module, "__all__", ()):
        thing, path = getattr(module, export), f"{name}.{export}"
        thing = get_origin(thing) if is_ours(get_origin(thing)) else thing
        if inspect.isclass(thing):
            surface |= describe_class(path, thing)
        else:
            surface[path] = describe_callable(thing) if inspect.isroutine(thing) else []
    return surface


def describe_settings() -> Surface:
    surface = {"presets": list(PRESETS)}
    for field in dataclasses.fields(meshcache.Config):
        spec = field.metadata["setting"]
        surface[f"setting {field.name}"] = [f"min<={spec.low}", f"max>={spec.high}"]
    return surface


def describe_commands() -> Surface:
    surface = {}
    for name, command in {"meshcache": cli, **cli.commands}.items():
        arguments = [p for p in command.params if p.param_type_name == "argument"]
        traits = [f"{position}:{p.name}" for position, p in enumerate(arguments)]
        traits.append(f"needs<={sum(p.required for p in arguments)}")
        for option in (p for p in command.params if p not in arguments):
            flag, choices = option.opts[0], getattr(option.type, "choices", ())
            traits += [*option.opts, *(f"{flag}={choice}" for choice in choices)]
            traits += [f"{flag}!"] * option.required
        surface[f"command {name}"] = traits
    usage = CliRunner().invoke(cli, ["demo", "--help"], catch_exceptions=False).output
    surface["command demo"] = sorted(set(re.findall(r"--[a-z][a-z-]+", usage)))
    return surface


def describe_packaging() -> Surface:
    path = Path(meshcache.__file__).parents[1] / "pyproject.toml"
    if not path.exists():
        path = Path(__file__).parents[2] / "pyproject.toml"
    project = tomllib.loads(path.read_text())["project"]
    groups = {"scripts": project["scripts"], **project["entry-points"]}
    surface = {f"entry points {group}": list(names) for group, names in groups.items()}
    return surface | {"extras": list(project["optional-dependencies"])}


def describe_running_node() -> Surface:
    with (
        tempfile.TemporaryDirectory() as folder,
        meshcache.Node(cluster="surface", runtime_dir=folder) as node,
    ):
        stats, handle = node.stats(), node.cache("surface").memoize(is_ours)
    return {
        "memoized function": [name for name in dir(handle) if name[0] != "_"],
        "stats": sorted(stats),
        **{f"stats {k}": sorted(v) for k, v in stats.items() if isinstance(v, dict)},
    }


def describe_package() -> Surface:
    modules = [f"meshcache{suffix}" for suffix in MODULES]
    for package in PACKAGES:
        folder = str(Path(meshcache.__file__).with_name(package))
        modules += [
            f"meshcache.{package}.{m.name}" for m in pkgutil.iter_modules([folder])
        ]
    surface = describe_settings() | describe_commands() | describe_packaging()
    for name in modules:
        surface |= {} if "._" in name else describe_module(name)
    return surface | describe_running_node()


def read_surface(path: Path) -> Surface:
    rows = (line.partition(":") for line in path.read_text().splitlines())
    return {item: traits.split() for item, _, traits in rows}


def list_released() -> set[str]:
    return {item for record in RECORDS for item in read_surface(record)}


def list_stable_names() -> set[str]:
    table = (REFERENCE / "api.md").read_text().partition("api: stable-names")[2]
    rows = (re.findall(r"`([\w.]+)`", line) for line in table.splitlines())
    return {f"{row[0]}.{name}" for row in rows for name in row[1:]}


def select_frozen(surface: Surface) -> Surface:
    """Leave out the new members of classes that were released, but are not stable."""
    released, stable = list_released(), list_stable_names()
    return {
        item: traits
        for item, traits in surface.items()
        if item in released
        or not item.startswith("meshcache.")
        or {item, item.rpartition(".")[0]} & stable
    }


def find_unlisted(surface: Surface) -> Iterator[str]:
    """Yield each new export, or new member of a stable class, that no page lists."""
    released, stable = list_released(), list_stable_names()
    pages = [*REFERENCE.glob("api/*.md"), REFERENCE.parent / "internals/simulator.md"]
    text = "\n".join(page.read_text() for page in pages)
    # A member has a heading, is a field in a code block, or is named in backticks.
    members = set(re.findall(r"(?m)(?:^#+ \w+\.|^    (?=\w+:)|`)(\w+)", text))
    members |= {f"a{member}" for member in members}  # The async twins.
    for item in surface.keys() - released - stable:
        parent, _, name = item.rpartition(".")
        if not item.startswith("meshcache.") or NOT_INSTALLED in surface[item]:
            continue
        is_export = parent not in surface
        if is_export or (parent in stable and name not in members):
            yield item


def is_kept(trait: str, traits: list[str]) -> bool:
    if trait in traits or trait.endswith("!"):
        return True
    if bound := re.fullmatch(r"(\w+[<>]=)(.+)", trait):
        prefix, old = bound[1], float(bound[2])
        values = [float(t.removeprefix(prefix)) for t in traits if t.startswith(prefix)]
        return any(new <= old if "<" in prefix else new >= old for new in values)
    if trait.endswith(":"):
        return any(t.startswith(trait) for t in traits)
    return trait.endswith("=") and "**" in traits


def find_breaks(old: Surface, new: Surface) -> Iterator[str]:
    """Yield each difference that could break a program written against *old*."""
    unchecked = tuple(f"{item}." for item in new if NOT_INSTALLED in new[item])
    for item, traits in old.items():
        if item.startswith(unchecked):
            continue
        if item not in new:
            yield f"{item} was removed"
            continue
        yield from (f"{item} lost {t}" for t in traits if not is_kept(t, new[item]))
        for trait in new[item]:
            if trait.endswith("!") and trait not in traits:
                yield f"{item} now requires {trait[:-1]}"


if __name__ == "__main__":
    for item, traits in sorted(select_frozen(describe_package()).items()):
        print(f"{item}:", *traits)
