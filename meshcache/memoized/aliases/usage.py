"""How a function is called in the cluster, and so which keys one call can have."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, Final, NamedTuple

from meshcache.codec.keys import join_elements, split_elements
from meshcache.codec.values import MsgpackCodec
from meshcache.errors import SerializationError
from meshcache.memoized.aliases.equality import (
    apply_equal,
    find_equal_form,
    is_equal_form,
    make_common,
)
from meshcache.memoized.aliases.forms import (
    ARGUMENTS,
    MAX_BYTES,
    MAX_KEYS,
    PLAIN_FORM,
    Form,
    TooManyKeys,
    apply_form,
    combine,
    count_class_keys,
    is_scope_form,
    list_tags,
    split_key,
)
from meshcache.memoized.arguments import Signature

MAX_SIGNATURES: Final = 8
MAX_FORMS: Final = 256
MAX_CLASS_KEYS: Final = 128
"""Beyond so many keys for each call, the schemas that a factory makes are not recorded,
or they would fill the record. Only an invalidation with the same schema finds those."""

TAGGED: Final[Form] = frozenset({("tagged", ("plain", b""))})
"""Records that some result has the tag of a call. No key has this place."""

_codec: Final = MsgpackCodec()


class Usage(NamedTuple):
    """The signatures that a function has had, and the forms of its arguments.

    Attributes:
        signatures: the oldest first.
        forms: all but the plain one.
        is_full: whether forms had to be left out.
        is_consulted: whether an invalidation has relied on this record.
    """

    signatures: tuple[Signature, ...] = ()
    forms: frozenset[Form] = frozenset()
    is_full: bool = False
    is_consulted: bool = False

    @property
    def has_tags(self) -> bool:
        """Whether some result may have the tag of one of the function's calls."""
        return self.is_full or TAGGED in self.forms

    def merge(self, older: Usage) -> Usage:
        """Add the signatures and forms of *older*, as far as there is room."""
        missing = (each for each in older.signatures if each not in self.signatures)
        signatures = (*missing, *self.signatures)[-MAX_SIGNATURES:]
        forms = self.forms | older.forms
        is_full = self.is_full or older.is_full or len(forms) > MAX_FORMS
        return Usage(
            signatures, frozenset() if is_full else forms, is_full, self.is_consulted
        )

    def covers(self, other: Usage) -> bool:
        """Return whether merging *other* would add nothing."""
        return self.merge(other) == self

    def add_signature(self, signature: Signature | None) -> Usage:
        """Add a signature as the latest, unless it is known."""
        if signature is None or signature in self.signatures:
            return self
        return self._replace(signatures=(*self.signatures, signature)[-MAX_SIGNATURES:])

    def list_keys(self, key: bytes, signature: Signature | None) -> set[bytes]:
        """Return all keys of the call that has *key* under *signature*.

        Raises:
            TooManyKeys: they cannot be listed.
        """
        if self.is_full and list_tags(key).strip(b"([{"):  # Or it has no forms.
            raise TooManyKeys
        keys, place = {key}, get_place(signature)
        for other in self.signatures:
            if signature is not None and other != signature:
                keys.update(_rebind(key, signature, other))
        splits = [split_key(each, place) for each in keys]
        plains = {plain for plain, _ in splits}
        if any(count_class_keys(form) for _, form in splits):
            plains |= {split_key(each, place, keeps_schemas=True)[0] for each in keys}
        forms = [
            form
            for form in self.forms - {TAGGED}
            if not (is_equal_form(form) or is_scope_form(form))
        ]
        for plain in plains:
            keys.add(plain)
            for form in forms:
                keys |= apply_form(plain, form, place)
                if _are_too_many(keys, key):
                    raise TooManyKeys
        return self._add_equal_keys(keys, plains, forms, place)

    def _add_equal_keys(
        self, keys: set[bytes], plains: set[bytes], forms: list[Form], place: str
    ) -> set[bytes]:
        """Add the keys of equal arguments of other types, as far as there is room."""
        for common in map(make_common, plains):
            equal = (apply_equal(common, f) for f in filter(is_equal_form, self.forms))
            for plain in {common, *equal} - plains:
                for form in (PLAIN_FORM, *forms):
                    with suppress(TooManyKeys):  # They are not worth all results.
                        if not _are_too_many(keys, plain):
                            keys |= apply_form(plain, form, place)
        return keys

    def encode(self) -> bytes:
        """Return the record as it is stored."""
        return _codec.encode(tuple(self))


def decode_usage(data: bytes) -> Usage:
    """Return a stored record; an empty one if *data* is something else."""
    try:
        fields: Any = _codec.decode(data)
    except SerializationError:
        return Usage()
    is_valid = type(fields) is tuple and [*map(type, fields)] == [*map(type, Usage())]
    return Usage(*fields) if is_valid else Usage()


def _are_too_many(keys: set[bytes], like: bytes) -> bool:
    return len(keys) > MAX_KEYS or (len(keys) - 1) * len(like) > MAX_BYTES


def find_forms(key: bytes, place: str, *known: Collection[Form]) -> tuple[Form, Form]:
    """Return the forms of a key by the rules of `forms`, and by those of `equality`.

    The first has the definitions of schemas if they fit beside the *known* forms.
    """
    plain, form = split_key(key, place)
    if form and not has_room_for_classes(form, *known):
        plain, form = split_key(key, place, keeps_schemas=True)
    return form, find_equal_form(plain)


def has_room_for_classes(form: Form, *known: Collection[Form]) -> bool:
    """Return whether the definitions in *form* are among the *known* ones, or fit."""
    if not count_class_keys(form) or any(form in each for each in known):
        return True
    return sum(map(count_class_keys, chain([form], *known))) <= MAX_CLASS_KEYS


def get_place(signature: Signature | None) -> str:
    """Return the place of a whole key; see `forms`."""
    return "" if signature is None else ARGUMENTS


def _rebind(key: bytes, ours: Signature, theirs: Signature) -> Iterator[bytes]:
    """Yield the keys that the same call has under another signature."""
    values, defaults = split_elements(key[1:]), dict(ours)
    if len(values) != len(ours):
        return  # A decorator supplies some arguments, so the key has no defaults.
    given, names, choices = dict(zip(defaults, values, strict=True)), dict(theirs), []
    for index, (name, default) in enumerate(theirs):
        options, source = set[bytes](), name
        if name not in given:
            options.add(default)
            if index < len(ours) and ours[index][0] not in names:
                source = ours[index][0]  # It may have been renamed.
        if source in given:
            options.add(given[source])
            if given[source] == defaults[source]:  # The caller may have left it out.
                options.add(default)
        choices.append(options - {b""})
    for parts in combine(choices):
        yield b"(" + join_elements(parts)
