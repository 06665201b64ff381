"""A class counts by its definition, wherever it was made."""

from __future__ import annotations

import asyncio
import sys
import tracemalloc
import types
from dataclasses import make_dataclass
from decimal import Decimal
from random import Random

import pytest

from meshcache import MISSING
from meshcache.codec import definitions
from meshcache.testing import isolated
from tests.memoized.test_contents import memoize


@pytest.fixture
def cache():
    """A cache of one release, which therefore tells no classes apart."""
    with isolated(release="1", per_worker=["site-packages"]) as node:
        yield node.cache("c")


IMPORTS = """
import dataclasses, enum, pydantic, typing_extensions
from typing import Annotated, ClassVar, Literal, NamedTuple
from pydantic import Field
"""
CLASSES = """
Label = enum.Enum("Label", {labels})

class Address(typing_extensions.TypedDict, total={total}):
    {address}: str

@dataclasses.dataclass
class Line:
    amount: {amount} = dataclasses.field(default=0, metadata={metadata})

class Span(NamedTuple):
    start: int = {start}

class Base(pydantic.BaseModel, extra={extra}):
    inherited: int = {inherited}

class Answer(Base):
    __doc__ = {doc}
    {field}: {annotation} = Field({default}, description={description}, alias={alias})
    kind: Literal[{kinds}] | None = None
    size: Annotated[int, Field(lt={limit})] = 0
    label: Label | None = None
    address: Address | None = None
    lines: list[Line] = []
    span: Span | None = None
    unit: ClassVar[str] = {unit}
    _scale: int = {scale}
"""
FUNCTIONS = """
def ask(schema):
    return repr((schema.model_json_schema(), schema.unit, schema(), schema()._scale))

def by_global():
    return ask(Answer)

def by_argument(schema):
    return ask(schema)

def by_instance(answer):
    return ask(type(answer))
"""
VALUES = {
    "labels": (["paid"], ["paid", "open"]),
    "total": (True, False),
    "amount": (int, float),
    "metadata": ({}, {"description": "net"}),
    "extra": ("ignore", "forbid"),
    "annotation": (int, str),
    "kinds": ("a", "b"),
    **dict.fromkeys(("start", "inherited", "default", "limit", "scale"), (1, 2)),
    **dict.fromkeys(("doc", "description", "alias", "unit"), ("one", "two")),
}
NAMES = {"address": ("city", "street"), "field": ("total", "net")}


def draw_edit(seed):
    """Return a choice for each part of the classes, and that with one part changed."""
    random, parts = Random(seed), [*VALUES, *NAMES]
    before = {part: random.randrange(2) for part in parts}
    edited = parts[seed % len(parts)]
    return before, before | {edited: 1 - before[edited]}


def write_classes(format_value, choices):
    values = {part: format_value(part, choices[part]) for part in VALUES}
    return CLASSES.format(**values, **{p: NAMES[p][choices[p]] for p in NAMES})


def format_literal(part, choice):
    value = VALUES[part][choice]
    return value.__name__ if isinstance(value, type) else repr(value)


@pytest.fixture
def restart(monkeypatch, tmp_path):
    """Run a module as a new process would: from a file, or else as a notebook."""
    pytest.importorskip("pydantic")

    def run(source, data=None):
        definitions._first_classes.clear()
        module = types.ModuleType("extraction")
        if data is not None:
            if not (file := tmp_path / "extraction.py").exists():
                file.write_text(source)
            vars(module).update(__file__=str(file), DATA=data)
        monkeypatch.setitem(sys.modules, "extraction", module)
        exec(compile(source, "extraction", "exec", dont_inherit=True), vars(module))
        return module

    monkeypatch.setattr(definitions, "_first_classes", {})
    return run


def check_answers(cache, module, misses):
    calls = {
        "by_global": (),
        "by_argument": (module.Answer,),
        "by_instance": (module.Answer(),),
    }
    for name, arguments in calls.items():
        cached = cache.memoize(name=name)(getattr(module, name))
        assert module.ask(module.Answer) == cached(*arguments), name
        assert misses == cached.cache_info().misses, name


SEEDS = range(len(VALUES) + len(NAMES))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_model_that_is_edited_in_a_notebook_has_new_results(cache, restart, seed):
    before, after = (write_classes(format_literal, each) for each in draw_edit(seed))
    answers = set()
    for classes, misses in (before, 1), (after, 1), (before, 0):
        check_answers(cache, module := restart(IMPORTS + classes + FUNCTIONS), misses)
        answers.add(module.ask(module.Answer))

    assert 2 == len(answers)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(VALUES)))
def test_a_model_that_a_module_builds_from_data_has_its_own_results(
    cache, restart, seed
):
    before, after = draw_edit(seed)
    classes = write_classes(lambda part, _: f"DATA[{part!r}]", before)
    for choices, misses in (before, 1), (after, 1), (before, 0):
        data = {part: options[choices[part]] for part, options in VALUES.items()}
        check_answers(cache, restart(IMPORTS + classes + FUNCTIONS, data), misses)


@pytest.mark.slow
@pytest.mark.parametrize("base", ["TypedDict", "NamedTuple"])
def test_an_annotation_that_a_module_builds_from_data_counts(cache, restart, base):
    source = f"""
from typing import Literal, {base}
class Answer({base}):
    kind: Literal[DATA]
"""
    cached = memoize(cache, lambda cls: str(cls.__annotations__))

    answers = [cached(restart(source, kind).Answer) for kind in "aba"]

    assert answers[0] == answers[2] != answers[1]
    assert 2 == cached.cache_info().misses


ANNOTATED = {
    "plain": "class Answer:\n    kind: Literal[KIND]",
    "abstract": "class Answer(abc.ABC):\n    kind: Literal[KIND]",
    "typed dict": "class Answer(TypedDict):\n    kind: Literal[KIND]",
    "named tuple": "class Answer(NamedTuple):\n    kind: Literal[KIND]",
    "alias": "Kind = TypeAliasType('Kind', Literal[KIND])\n"
    "class Answer(BaseModel):\n    kind: Kind\n    further: JsonValue",
}
NOTEBOOK = """
import abc
from typing import Literal, NamedTuple, TypedDict
from pydantic import BaseModel, JsonValue
from typing_extensions import TypeAliasType
"""


@pytest.mark.slow
@pytest.mark.parametrize("cell", ANNOTATED.values(), ids=ANNOTATED)
def test_a_cell_that_runs_again_counts_by_its_annotations(cache, restart, cell):
    def read_kind(cls):
        hint = cls.__annotations__["kind"]
        return getattr(hint, "__value__", hint).__args__[0]

    notebook, cached, answers = restart(NOTEBOOK), memoize(cache, read_kind), []
    for notebook.KIND in "aabab":
        exec(compile(cell, "cell", "exec", dont_inherit=True), vars(notebook))
        answers.append(cached(notebook.Answer))

    assert ([*"aabab"], 2) == (answers, cached.cache_info().misses)


UNUSUAL = {
    "parameters": "type Hint[**P, *Ts] = tuple[Callable[P, None], *Ts]",
    "undefined": "type Hint = Connection | None",
    "undefined bound": "type Hint[T: Connection] = list[T]",
    "marker": "type Hint = Annotated[int, object()]",
    "mutual": "".join(
        f"type T{n} = {' | '.join(f'list[T{m}]' for m in range(9))}\n" for n in range(9)
    )
    + "type Hint = T0",
}


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs the type statement")
@pytest.mark.parametrize("alias", UNUSUAL.values(), ids=UNUSUAL)
def test_a_class_with_an_unusual_alias_shares_its_results(cache, restart, alias):
    source = f"""
from collections.abc import Callable
from typing import Annotated, NamedTuple
{alias}
def make(kind):
    return NamedTuple("Answer", [(kind, Hint)])
"""
    module, cached = restart(source, 1), memoize(cache, lambda cls: cls._fields[0])

    assert [*"aabab"] == [cached(module.make(kind)) for kind in "aabab"]
    assert 2 == cached.cache_info().misses


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs the type statement")
@pytest.mark.parametrize(
    "pair",
    [
        ("type Hint[K, V] = dict[K, V]", "type Hint[V, K] = dict[K, V]"),
        ("type A = Undefined\nHint = A", "type B = Undefined\nHint = B"),
    ],
    ids=["parameters", "undefined"],
)
def test_notebooks_with_different_aliases_share_no_results(cache, restart, pair):
    source = "import typing\n{}\nclass Answer(typing.NamedTuple):\n    kind: Hint"
    cached = memoize(cache, lambda cls: 1)
    for alias in (*pair, *pair):
        cached(restart(source.format(alias)).Answer)

    assert 2 == cached.cache_info().misses


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs deferred annotations")
def test_an_annotation_that_cannot_be_evaluated_counts_as_code(cache, restart):
    cached = memoize(cache, lambda cls: 1)
    for name in "ABAB":
        cached(restart(f"class Node:\n    parent: '{name}' | None").Node)

    assert 2 == cached.cache_info().misses


FACTORIES = {
    "closure": "class Hint:\n        parent: 'Hint' | None\n        value: kind",
    "default": "type Hint[T = kind] = list[T]",
    "default parameters": "class Hint[**P = [kind]]: ...",
    "undefined default": "class Hint[T = dict[kind, Undefined]]: ...",
    "undefined default of an alias": "type Hint[T = dict[kind, Undefined]] = list[T]",
    "quoted default": "class Hint[T = tuple[kind, 'Hint' | None]]: ...",
    "default in a class": "class Hint:\n        K = kind\n"
    "        type Inner[T = dict[K, Undefined]] = list[T]\n    Hint = Hint.Inner",
    "default with a global": "globals()['K'] = kind\n"
    "    type Hint[T = dict[K, Undefined]] = list[T]",
    "default after a bound": "class Hint[T: list = list[kind, Undefined]]: ...",
}


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 13), reason="needs defaults of parameters")
@pytest.mark.parametrize("hint", FACTORIES.values(), ids=FACTORIES)
def test_a_factory_argument_counts_wherever_a_hint_uses_it(cache, restart, hint):
    if hint == FACTORIES["closure"] and sys.version_info < (3, 14):
        pytest.skip("needs deferred annotations")
    source = f"""
import dataclasses
def make(kind):
    {hint}
    return dataclasses.make_dataclass("Answer", [("field", Hint)])
"""
    module, cached = restart(source, 1), memoize(cache, lambda cls: 1)
    for kind in (int, str, int, str):
        cached(module.make(kind))

    assert 2 == cached.cache_info().misses


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 13), reason="needs defaults of parameters")
def test_a_default_that_is_bound_after_the_first_use_shares_nothing(cache, restart):
    source = """
import dataclasses
def ask(cached, kind):
    class Hint[T = Later]: ...
    answer = dataclasses.make_dataclass("Answer", [("field", Hint)])
    cached(answer, is_bound=False)
    Later = kind
    return cached(answer, is_bound=True)
"""

    def name_default(cls, *, is_bound):
        (parameter,) = cls.__annotations__["field"].__type_params__
        return is_bound and parameter.__default__.__name__

    module, cached = restart(source, 1), memoize(cache, name_default)

    assert ["int", "str"] == [module.ask(cached, kind) for kind in (int, str)]


@pytest.mark.slow
def test_classes_with_different_bare_markers_share_no_results(cache, restart):
    source = """
from typing import Annotated, NamedTuple
SECRET, PUBLIC = object(), object()
def make(marker):
    return NamedTuple("Answer", [("field", Annotated[int, marker])])
"""

    def is_secret(cls):
        return cls.__annotations__["field"].__metadata__[0] is module.SECRET

    module, cached = restart(source, 1), memoize(cache, is_secret)

    assert cached(module.make(module.SECRET))
    assert not cached(module.make(module.PUBLIC))


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs deferred annotations")
@pytest.mark.parametrize("data", [None, 1], ids=["notebook", "file"])
def test_a_class_that_refers_to_itself_keeps_its_results(cache, restart, data):
    source = """
import dataclasses, os
STARTED = os.urandom(8)
@dataclasses.dataclass
class Tree:
    children: list[Tree]
"""
    cached = memoize(cache, lambda cls: 1)
    for _ in range(2):
        cached(restart(source, data).Tree)

    assert 1 == cached.cache_info().misses


@pytest.mark.slow
def test_the_data_in_a_class_statement_counts_but_not_its_objects(cache, restart):
    source = """
import dataclasses, threading
class Query:
    def __reduce__(self):
        raise SystemExit("it has run")
@dataclasses.dataclass
class Settings:
    rate, lock, query, _seen = DATA, threading.Lock(), Query(), [id(object()), id([])]
"""
    cached = memoize(cache, lambda cls: cls.rate)

    assert [1, 2, 1] == [cached(restart(source, n).Settings) for n in (1, 2, 1)]
    assert 2 == cached.cache_info().misses


@pytest.mark.slow
def test_the_state_of_an_ordinary_class_does_not_split_its_results(cache, restart):
    cached = memoize(cache, lambda cls: 1)
    for number in (1, 2):
        cached(restart("class Service:\n    started = DATA", number).Service)

    assert 1 == cached.cache_info().misses


def make_schemas(count):
    return [make_dataclass("Answer", [f"part{n}"]) for n in range(count)]


def test_classes_with_one_name_load_side_by_side(cache):
    async def extract(schema):
        await asyncio.wait_for(all_loading.wait(), 5)
        return [*schema.__annotations__]

    async def main():
        return await asyncio.gather(*map(memoize(cache, extract), make_schemas(6)))

    all_loading = asyncio.Barrier(6)

    assert [[f"part{n}"] for n in range(6)] == asyncio.run(main())


def test_classes_with_one_name_do_not_evict_each_other(cache):
    cached = memoize(cache.node.cache("far", near_ttl=0), lambda text, schema: text)
    for schema in [*make_schemas(60), *make_schemas(60)[::-1]]:
        cached("tea", schema)

    assert 60 == cached.cache_info().misses


def test_an_invalidation_reaches_the_other_definitions_of_a_name(cache):
    cached, (old, new) = memoize(cache, lambda text, schema: text), make_schemas(2)
    cached("tea", new)
    cached("milk", new)

    cached.invalidate("tea", old)

    assert [MISSING, "milk"] == [cached.peek(text, new) for text in ("tea", "milk")]


BULK = {
    "text": lambda _, last: "茶" * 2_000_000 + chr(last),
    "bytes": lambda _, last: bytes(4_000_000) + bytes([last]),
    "bytearray": lambda _, last: bytearray(4_000_000) + bytes([last]),
    "array": lambda np, last: np.append(np.zeros(500_000), last),
    "transposed": lambda np, last: np.append(np.zeros(499_999), last).reshape(2, -1).T,
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", BULK)
def test_large_data_in_a_class_counts_without_being_copied(cache, kind):
    numpy = pytest.importorskip("numpy")
    cached = memoize(cache, lambda index: index.last)
    cached(type("Index", (), {"last": 0}))
    classes = [type("Index", (), {"data": BULK[kind](numpy, n)}) for n in (1, 2, 1)]

    tracemalloc.start()
    keys = [*map(cached.key_for, classes)]
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert keys[0] == keys[2] != keys[1]
    assert peak < 1_000_000


QUOTED = {
    "dataclass": "@dataclasses.dataclass\nclass Answer:\n    label: {}",
    "TypedDict": "class Answer(typing_extensions.TypedDict):\n    label: {}",
    "named tuple": "class Answer(NamedTuple):\n    label: {}",
    "model": "class Answer(pydantic.BaseModel):\n    label: {} = Field(alias='a')",
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", QUOTED)
@pytest.mark.parametrize(
    ("head", "hint"),
    [
        ("from __future__ import annotations", "Label"),
        ("from __future__ import annotations", "Label | OnlyForTypeCheckers"),
        ("", "list['Label']"),
        ("", "Annotated['Tree', 'no annotation']"),
    ],
)
def test_the_data_behind_a_quoted_annotation_counts(cache, restart, kind, head, hint):
    later = "\nLabel = Literal[DATA]\nTree = dict[Label, 'Tree']"
    source = head + IMPORTS + QUOTED[kind].format(hint) + later
    cached = memoize(cache, lambda schema: sys.modules[schema.__module__].DATA)
    labels = ["spam", "order", "spam"]

    assert labels == [cached(restart(source, label).Answer) for label in labels]
    assert 2 == cached.cache_info().misses


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*QUOTED, "deferred model"])
def test_a_schema_has_one_key_before_and_after_its_first_use(cache, restart, kind):
    deferred = "class Answer(pydantic.BaseModel, defer_build=True):\n    label: int"
    schema = QUOTED.get(kind, deferred).format("typing.Optional['Line']")
    source = f"import typing{IMPORTS}{schema}\nclass Line(pydantic.BaseModel): n: int"
    key_for = memoize(cache, lambda schema: 1).key_for
    unused = key_for(restart(source, ()).Answer)

    module = restart(source, ())
    module.typing.get_type_hints(module.Answer)
    module.pydantic.TypeAdapter(module.Answer).json_schema()
    getattr(module.Answer, "model_rebuild", list)()

    assert unused == key_for(module.Answer)


@pytest.mark.slow
@pytest.mark.parametrize(
    "hint", ["Literal['DATA'] | Undefined", "the DATA of a worker"]
)
def test_words_in_an_unresolved_annotation_name_no_globals(cache, restart, hint):
    source = f"{IMPORTS}{QUOTED['dataclass'].format(repr(hint))}"
    key_for = memoize(cache, lambda schema: 1).key_for

    assert key_for(restart(source, 1).Answer) == key_for(restart(source, 2).Answer)


@pytest.mark.slow
def test_text_that_an_unresolved_annotation_names_is_not_run(cache, restart):
    hint = "'Annotated[Undefined, DATA]'"
    source = f"ran = []{IMPORTS}{QUOTED['dataclass'].format(hint)}"
    key_for = memoize(cache, lambda schema: 1).key_for
    keys = set()

    for text in ("ran.append(1)", "ran.append(2)"):
        module = restart(source, text)
        keys.add(key_for(module.Answer))
        assert [] == module.ran
    assert 2 == len(keys)


def make_schema(number, name="Reply"):
    return type(name, (), {"number": number, "__module__": __name__})


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2, 6])
def test_schemas_for_each_request_do_not_cost_other_results(cache, caplog, count):
    def make(number):
        return [make_schema(number + each / 8) for each in range(count)]

    cached = memoize(cache, lambda price, schemas: schemas[0].number)
    for number in range(300):
        cached(Decimal("1.50"), make(number))
    cached(3, make(1))

    cached.refresh(2, make(0))
    cached.invalidate(Decimal("1.5"), make(299))

    assert MISSING is cached.peek(Decimal("1.50"), make(299))
    assert (1, []) == (cached.peek(3, make(1)), caplog.messages)


def test_a_global_class_is_invalidated_by_its_name(cache, monkeypatch):
    cached = memoize(cache, lambda schema: schema.number)
    monkeypatch.setitem(globals(), "Order", old := make_schema(1, "Order"))
    cached(old)

    monkeypatch.setitem(globals(), "Order", new := make_schema(2, "Order"))
    cached.invalidate(new)

    assert MISSING is cached.peek(old)
