"""Check the lengths that untrusted msgpack data declares, before decoding it."""

from __future__ import annotations

from msgpack import OutOfData, Unpacker


def check_lengths(packed: bytes | memoryview) -> None:
    """Check that *packed* holds every item that it declares, without building any.

    msgpack allocates a list before it reads the items, at each of 1,024 levels, so
    100 KB of headers could take 800 MB. Complete data takes memory in proportion to
    its size.

    Raises:
        ValueError: the data is incomplete or malformed.
    """
    unpacker = Unpacker(max_buffer_size=len(packed) + 1)
    unpacker.feed(packed)
    try:
        unpacker.skip()
    except OutOfData:
        raise ValueError("it ends before a declared length") from None
