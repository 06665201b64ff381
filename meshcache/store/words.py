"""Named attributes for single words of shared memory."""

from __future__ import annotations

from typing import Any, Generic, TypeVar, final

Number = TypeVar("Number", int, float)


@final
class SharedWord(Generic[Number]):
    """An attribute that is word *number* of its object's memory view *view*."""

    __slots__ = ("_number", "_view")

    def __init__(self, number: int, view: str = "words") -> None:
        self._number = number
        self._view = view

    def __get__(self, instance: Any, _owner: object = None) -> Number:
        value: Number = getattr(instance, self._view)[self._number]
        return value

    def __set__(self, instance: Any, value: Number) -> None:
        getattr(instance, self._view)[self._number] = value
