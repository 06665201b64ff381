"""Split the member list into parts that fit in control frames."""

from __future__ import annotations

from typing import Final

from meshcache.model import Member

MAX_MEMBER_BYTES: Final = 640
"""Bytes of one member, so that `Settings.max_updates` of them fit in a frame."""

PART_MEMBERS: Final = 200
PART_BYTES: Final = 48 * 1024
FIXED_BYTES: Final = 48
"""The encoded size of a member without its three strings."""


def split_members(members: list[Member]) -> list[list[Member]]:
    """Return *members* in parts that fit a control frame; at least one part."""
    parts: list[list[Member]] = [[]]
    total = 0
    for member in members:
        size = size_of(member)
        if total + size > PART_BYTES or len(parts[-1]) == PART_MEMBERS:
            parts.append([])
            total = 0
        total += size
        parts[-1].append(member)
    return parts


def size_of(member: Member) -> int:
    """Return an upper estimate of a member's encoded size."""
    strings = member.address + member.data_address + member.host
    return FIXED_BYTES + len(strings.encode(errors="surrogatepass"))
