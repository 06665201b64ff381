"""Turns one mutation on, and records which ones would have made a difference.

A mutation run copies this file into its snapshot of the package.
"""

from __future__ import annotations

active: int | None = None
reached: set[int] = set()


def is_on(number: int) -> bool:
    reached.add(number)
    return number == active


def force(number: int, value: object, forced: bool) -> object:  # noqa: FBT001
    """Return *forced* in place of a condition's value, if the mutation is on."""
    return forced if bool(value) != forced and is_on(number) else value
