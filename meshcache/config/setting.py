"""The declaration of one setting: its parser, its bounds and its description.

A section of `Config` declares its fields with `seconds(...)`, `size(...)` and so on.
Each is a `dataclasses.field` whose metadata holds a `Setting`, which drives validation,
error messages and the reference page, so the three cannot disagree.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import Field, dataclass, field
from typing import Any, Final, NamedTuple, final

from meshcache.config import units
from meshcache.errors import ConfigError

_KEY: Final = "setting"
_MAX_SHOWN_LENGTH: Final = 80
"""The number of characters of an invalid value that its error message shows."""

# The syntax of shells, Compose, Kubernetes, Helm and cmd.exe. A random secret may
# contain "$AB" or "$(a)", so only the first pattern applies to hidden settings.
_CERTAIN_PLACEHOLDER: Final = re.compile(
    r"^(\$\{.*\}|\$\([\w ./<|-]+\)|\{\{.*\}\}|\$[A-Z][A-Z0-9_]+|%[A-Z][A-Z0-9_]+%)$"
    r"|\$\{[A-Z_]{4}\w*\}|\$\([A-Z_]{4}\w*\)"
)
_LIKELY_PLACEHOLDER: Final = re.compile(r"\$\{.*\}|\$\(.*\)|\{\{.*\}\}|\$[A-Z_]{2}")


class DefaultTimeout(float):
    """The duration of a setting that the user has not set, which may give way."""

    __slots__ = ()


class Unit(NamedTuple):
    """A kind of value: its display name, and how it is read, measured and shown.

    `measure` is what the bounds apply to; None means unbounded.
    """

    name: str
    read: Callable[[object], Any]
    show: Callable[[Any], str] = str
    measure: Callable[[Any], float] | None = None


def _itself(value: float) -> float:
    return value


COUNT: Final = Unit("count", units.count, "{:,}".format, _itself)
SIZE: Final = Unit("bytes", units.size, units.show_size, _itself)
SECONDS: Final = Unit("seconds", units.seconds, units.show_seconds, _itself)
FLAG: Final = Unit("yes or no", units.flag, lambda value: str(value).lower())


@final
@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """A setting's type, limits and documentation. Thread-safe.

    Attributes:
        unit: the kind of value.
        meaning: a one-sentence description.
        choose: advice for choosing a value.
        low: the minimum value or length.
        high: the maximum value or length.
        none: the meaning of None; empty if None is not allowed.
        none_word: a word that stands for None, as a variable needs one.
        hidden: whether the value is a secret that must never be shown.
    """

    unit: Unit
    meaning: str
    choose: str
    low: float = 0
    high: float = 0
    none: str = ""
    none_word: str = ""
    hidden: bool = False

    @staticmethod
    def of(spec: Field[Any]) -> Setting:
        """Return the setting that a field of `Config` was declared with."""
        found = spec.metadata[_KEY]
        assert isinstance(found, Setting)
        return found

    def read(self, name: str, value: object) -> Any:
        """Parse and validate *value*, or raise `ConfigError`.

        Reading is idempotent.
        """
        if value is None and self.none:
            return None
        if self.none_word and str(value).lower() == self.none_word:
            return None
        check_expanded(name, value, hidden=self.hidden)
        try:
            result = self.unit.read(value)
        except ValueError as error:
            raise self._refusal(name, value, str(error)) from None
        measured = self.unit.measure(result) if self.unit.measure else self.low
        # Written so that a NaN, which is neither above nor below, fails too.
        if not self.low <= measured <= self.high:
            raise self._refusal(name, value, f"must be {self.bound}. {self.choose}")
        return result

    @property
    def bound(self) -> str:
        """The allowed range, formatted for display."""
        if self.unit.measure is None:
            return self.unit.name
        # The bounds of a string or a list apply to its length.
        show = self.unit.show if self.unit.measure is _itself else COUNT.show
        suffix = "" if self.unit.measure is _itself else f" {self.unit.name}"
        if self.low == self.high:
            return show(self.low) + suffix
        return f"{show(self.low)} to {show(self.high)}{suffix}"

    def show(self, value: Any) -> str:
        """Format *value* for display; a secret is shown as three dots."""
        if value is None:
            return "None"
        if self.hidden and not value:
            return "none"
        return "..." if self.hidden else self.unit.show(value)

    def _refusal(self, name: str, value: object, problem: str) -> ConfigError:
        if self.none_word and self.none_word not in problem:
            problem += f", or `{self.none_word}` for {self.none}"
        return make_error(name, "..." if self.hidden else value, problem)


def check_expanded(name: str, value: object, *, hidden: bool = False) -> None:
    """Raise `ConfigError` if *value* still contains a placeholder such as ${NAME}."""
    if isinstance(value, str) and (
        _CERTAIN_PLACEHOLDER.search(value.strip())
        or (not hidden and _LIKELY_PLACEHOLDER.search(value))
    ):
        raise make_error(
            name,
            "..." if hidden else value,
            "contains an unexpanded placeholder; define the variable that it refers "
            "to, or write the value itself",
        )


def make_error(name: str, value: object, problem: str) -> ConfigError:
    """Return the error for an invalid setting, with its name, value and remedy."""
    return ConfigError(f"{name}={value!r:.{_MAX_SHOWN_LENGTH}}: {problem}")


def setting(default: Any, **about: Any) -> Any:
    """Declare a setting; *about* has the arguments of `Setting`."""
    metadata = {_KEY: Setting(**about)}
    return field(default=default, metadata=metadata, repr=not about.get("hidden"))


def count(default: int, low: int, high: int, meaning: str, choose: str) -> Any:
    """Declare a field that is a whole number."""
    return setting(
        default, unit=COUNT, low=low, high=high, meaning=meaning, choose=choose
    )


def seconds(default: float, low: float, high: float, meaning: str, choose: str) -> Any:
    """Declare a field that is a duration."""
    return setting(
        default, unit=SECONDS, low=low, high=high, meaning=meaning, choose=choose
    )


def size(
    default: str | int | None,
    low: str,
    high: str,
    meaning: str,
    choose: str,
    *,
    none: str = "",
) -> Any:
    """Declare a field that is a number of bytes."""
    return setting(
        default,
        unit=SIZE,
        low=units.size(low),
        high=units.size(high),
        meaning=meaning,
        choose=choose,
        none=none,
    )


def flag(*, default: bool, meaning: str, choose: str) -> Any:
    """Declare a boolean setting."""
    return setting(default, unit=FLAG, meaning=meaning, choose=choose)
