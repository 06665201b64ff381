from __future__ import annotations

import enum
import sys
from collections import OrderedDict
from dataclasses import InitVar, dataclass, field
from enum import CONFORM, Flag
from functools import cached_property
from types import ModuleType
from typing import Generic, TypeVar

import pytest

from meshcache.codec import types
from meshcache.codec.classes import find_class
from meshcache.codec.converters import Kind
from meshcache.codec.types import (
    MAX_NAME,
    find_converter,
    find_converter_by_name,
    key_name,
    register,
)
from meshcache.errors import ConfigError

T = TypeVar("T")


class Color(enum.Enum):
    RED = 1
    GREEN = 2
    ROUGE = 1  # noqa: PIE796 - an alias is what is tested


class Right(enum.Flag):
    READ = 1
    WRITE = 2


@dataclass
class Point:
    x: int
    y: int = 0


class Plain:
    def __init__(self, n):
        self.n = n


@pytest.fixture(autouse=True)
def empty_register(monkeypatch):
    monkeypatch.setattr(types, "_by_class", {})
    monkeypatch.setattr(types, "_by_name", {})


def test_default_name_is_module_and_qualified_name():
    register(Point)

    assert f"{__name__}:Point" == find_converter(Point).name
    assert find_converter(Point) is find_converter_by_name(f"{__name__}:Point")


def test_class_is_found_by_custom_and_qualified_name():
    register(Point, name="point")

    assert find_converter(Point) is find_converter_by_name("point")
    assert find_converter(Point) is find_converter_by_name(f"{__name__}:Point")
    assert find_converter(Point).name == "point"


def test_register_decorates_with_and_without_arguments():
    @register(name="a")
    @dataclass
    class A:
        pass

    @register(name="b", encode=lambda b: b.n, decode=Plain)
    class B(Plain):
        pass

    register(Color)

    assert Kind.DATACLASS is find_converter(A).kind
    assert Kind.CUSTOM is find_converter(B).kind
    assert Kind.ENUM is find_converter(Color).kind


def test_looking_up_an_unknown_class_imports_nothing():
    assert find_converter(Point) is None
    assert find_converter_by_name("os:system") is None
    assert find_converter_by_name(f"{__name__}:Point") is None


def test_registering_a_class_does_not_register_its_subclasses():
    register(Point)

    class Deeper(Point):
        pass

    assert find_converter(Deeper) is None


@pytest.mark.parametrize("cls", [int, str, dict, tuple, type(None)])
def test_native_type_cannot_be_registered(cls):
    with pytest.raises(ConfigError, match="already supported"):
        register(cls, encode=repr, decode=eval)


def test_registering_an_instance_is_rejected():
    with pytest.raises(ConfigError, match="pass a class"):
        register(Point(1))


def test_plain_class_requires_conversion_functions():
    with pytest.raises(ConfigError, match=r"encode=.*decode="):
        register(Plain)


def test_undecorated_dataclass_subclass_requires_conversion_functions():
    class Deeper(Point):
        pass

    with pytest.raises(ConfigError, match="is not an Enum, dataclass"):
        register(Deeper, name="deeper")


def test_encode_and_decode_are_required_together():
    with pytest.raises(ConfigError, match="both"):
        register(Plain, encode=vars)


def test_two_classes_cannot_share_a_name():
    register(Color, name="thing")

    with pytest.raises(ConfigError, match="belongs to"):
        register(Point, name="thing")

    assert find_converter(Point) is None


def test_class_cannot_have_two_names():
    register(Point, name="thing")

    with pytest.raises(ConfigError, match="already"):
        register(Point, name="other")


def test_registering_twice_is_allowed():
    register(Point)
    register(Point)

    assert Point is find_converter(Point).cls


def test_reloaded_class_replaces_the_old_one():
    old = type("Point", (), {"__module__": __name__})
    register(old, encode=vars, decode=lambda _: old())
    register(Point)

    assert find_converter(old) is None
    assert Point is find_converter_by_name(f"{__name__}:Point").cls


def test_reloaded_class_cannot_change_its_name():
    old = type("Point", (), {"__module__": __name__})
    register(old, encode=vars, decode=lambda _: old())
    register(Point, name="point")

    assert find_converter(old) is None
    assert Point is find_converter_by_name(f"{__name__}:Point").cls


@pytest.mark.parametrize("name", ["", "a:b", "x" * (MAX_NAME + 1)])
def test_invalid_name_is_rejected(name):
    with pytest.raises(ConfigError, match="no colon"):
        register(Point, name=name)


@pytest.fixture(params=["__main__", "__mp_main__"])
def of_main(request, monkeypatch):
    """Make a class of the module that was run, which has the file or is a prompt."""

    def make(file):
        main = ModuleType("__main__")
        main.__file__, main.__spec__ = file, None
        monkeypatch.setitem(sys.modules, "__main__", main)
        main.Job = dataclass(type("Job", (), {"__module__": request.param}))
        return main.Job

    return make


def test_script_class_uses_its_importable_name(of_main, tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "__init__.py").touch()
    cls = register(of_main(str(tmp_path / "shop" / "jobs.py")))

    assert "shop.jobs:Job" == find_converter(cls).name == key_name(cls)
    assert cls is find_class("shop.jobs:Job")


def test_interactive_class_requires_a_name(of_main):
    cls = of_main(None)

    with pytest.raises(ConfigError, match='name="job"'):
        register(cls)

    assert "__main__:Job" == key_name(cls)
    assert cls is register(cls, name="job")


def test_local_class_requires_a_name():
    @dataclass
    class Local:
        pass

    with pytest.raises(ConfigError, match='name="local"'):
        register(Local)


def test_registering_does_not_change_the_key_name():
    before = key_name(Point)
    register(Point, name="point")

    assert before == key_name(Point) == f"{__name__}:Point"


def test_local_class_has_a_key_name_only_if_registered():
    @dataclass
    class Local:
        pass

    assert key_name(Local) is None

    register(Local, name="local")

    assert key_name(Local) == "local"


def test_enum_member_is_stored_by_its_canonical_name():
    known = find_converter(register(Color))

    assert known.to_payload(Color.ROUGE) == "RED"
    assert Color.RED is known.from_payload("RED")


@pytest.mark.parametrize("token", ["BLUE", 1, None, "mro", ["RED"]])
def test_unknown_enum_member_is_rejected(token):
    known = find_converter(register(Color))

    with pytest.raises(ValueError, match="no member"):
        known.from_payload(token)


@pytest.mark.parametrize("token", ["READ", None, 4, True])
def test_invalid_flag_value_is_rejected(token):
    known = find_converter(register(Right))

    with pytest.raises(ValueError, match="Right"):
        known.from_payload(token)


def test_a_flag_that_drops_unknown_bits_does_not_read_them_as_another_value():
    lax = Flag("Lax", "READ WRITE", boundary=CONFORM)
    known = find_converter(register(lax, name="lax"))

    assert lax.READ is known.from_payload(1)
    with pytest.raises(ValueError, match="no member 5"):
        known.from_payload(5)


def test_combined_flags_are_stored_by_number():
    known = find_converter(register(Right))
    both = Right.READ | Right.WRITE

    assert known.to_payload(both) == 3
    assert both is known.from_payload(3)
    assert Right(0) is known.from_payload(known.to_payload(Right(0)))


@pytest.mark.parametrize("name", ["BLUE", "RED"])
def test_forged_enum_member_is_rejected(name):
    known = find_converter(register(Color))
    stray = object.__new__(Color)
    stray._name_, stray._value_ = name, 3

    with pytest.raises(ValueError, match=name):
        known.to_payload(stray)


@dataclass(frozen=True, slots=True, kw_only=True)
class Frozen:
    a: int
    b: list = field(default_factory=list)
    c: int = field(init=False, default=9)


@dataclass
class Derived:
    raw: InitVar[int]
    double: int = field(init=False)
    hidden: str = field(default="h", compare=False, repr=False)

    def __post_init__(self, raw):
        self.double = raw * 2


@dataclass
class Checked:
    n: int

    def __post_init__(self):
        self.n += 1

    @cached_property
    def square(self):
        return self.n * self.n


@pytest.mark.parametrize(
    "instance",
    [Point(1, 2), Frozen(a=1, b=[2]), Derived(3, hidden="x"), Checked(4)],
)
def test_dataclass_is_rebuilt_from_its_fields(instance, fingerprint):
    known = find_converter(register(type(instance)))
    made = known.from_payload(known.to_payload(instance))

    assert instance == made
    assert fingerprint(instance) == fingerprint(made)


def test_cached_property_keeps_its_value():
    known = find_converter(register(Checked))
    instance = Checked(1)
    instance.square = 7
    made = known.from_payload(known.to_payload(instance))

    assert 7 == made.square


@dataclass
class Box(Generic[T]):
    item: T


def test_generic_parameter_is_not_stored():
    known = find_converter(register(Box))

    assert Box(1) == known.from_payload(known.to_payload(Box[int](1)))


def test_extra_attribute_is_rejected():
    known = find_converter(register(Point))
    point = Point(1)
    point.z = 3

    with pytest.raises(ValueError, match="'z' is not a field"):
        known.to_payload(point)


def test_extra_slot_is_rejected():
    class Base:
        __slots__ = ("memo",)

    @dataclass(slots=True)
    class Slotted(Base):
        a: int

    known = find_converter(register(Slotted, name="slotted"))
    instance = Slotted(1)

    assert known.to_payload(instance) == {"a": 1}

    instance.memo = 1

    with pytest.raises(ValueError, match="'memo' is not a field"):
        known.to_payload(instance)


def test_unset_field_is_rejected():
    known = find_converter(register(Derived))
    instance = object.__new__(Derived)

    with pytest.raises(ValueError, match="is not set"):
        known.to_payload(instance)


@pytest.mark.parametrize(
    "payload", [None, [], {}, {"x": 1}, {"x": 1, "y": 2, "z": 3}, {"x": 1, "_y": 2}]
)
def test_payload_with_other_fields_is_rejected(payload):
    known = find_converter(register(Point))

    with pytest.raises(ValueError, match="fields do not match"):
        known.from_payload(payload)


def test_dataclass_with_a_built_in_base_requires_conversion_functions():
    @dataclass
    class Bag(OrderedDict):
        a: int = 0

    with pytest.raises(ConfigError, match="rebuilt from its fields"):
        register(Bag, name="bag")


def test_decode_function_must_return_the_exact_class():
    class Deeper(Plain):
        pass

    register(Plain, encode=vars, decode=lambda fields: Deeper(**fields))

    with pytest.raises(ValueError, match="Deeper"):
        find_converter(Plain).from_payload({"n": 1})
