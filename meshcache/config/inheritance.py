"""Pass the settings that were given in code on to child processes.

A child that is not forked would otherwise use another cluster, where its deletes are
lost. They travel in the environment, and only a default node without settings reads
them.

Every subprocess gets that environment, and some print it. So secrets travel encrypted,
with a random key in the user's private runtime directory. That file reveals nothing by
itself. So it can stay when its process is killed, or exits before a child has started.

The cipher is AES-GCM. During a deploy or a rollback, a child can be of another release
than its parent, and 0.13 knows only a stream cipher. So the variable has three fields:
the key's path; a nonce, followed by the secrets under AES-GCM; and the secrets under
the stream cipher, whose nonce is the whole second field.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from hashlib import shake_256
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from meshcache.config.config import Config
from meshcache.config.environment import PREFIX
from meshcache.config.runtime_dir import ensure_private_dir, list_directories
from meshcache.config.system import IS_POSIX
from meshcache.errors import ConfigError
from meshcache.redaction import hide_locals

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

_SETTINGS: Final = "_MESHCACHE_SETTINGS_AND_SECRETS"
_ENCRYPTED: Final = "_MESHCACHE_ENCRYPTED_SECRETS"

_SECRETS: Final = "secret", "accepted_secrets", "gateway_password"
_OWN_SECRET: Final = PREFIX + "SECRET", PREFIX + "SECRET_FILE"
_KEY_FILES: Final = "inheritance.key", "inheritance.spare.key"
"""The second serves if the first is damaged. Two processes that both replaced that one
would each leave the other's children without their key."""
_KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 16


class SecretsUnreadable(Exception):
    """A child cannot decrypt its parent's secrets. The message has the remedy."""


@hide_locals
def export_settings(
    environ: MutableMapping[str, str], given: Mapping[str, Any], config: Config
) -> None:
    """Record the *given* settings, each with the variable that it has overridden."""
    values = {name: getattr(config, name, value) for name, value in given.items()}
    if "seeds" in values:  # The child finds its parent's peers without a function.
        values["seeds"] = [seed for seed in config.seeds if isinstance(seed, str)]
    rows = _make_rows(values, environ)
    secrets = {name: rows.pop(name) for name in _SECRETS if values.get(name)}
    remove_settings(environ)
    environ[_SETTINGS] = json.dumps(rows)
    if secrets:
        environ[_ENCRYPTED] = _encrypt(secrets, config, environ)


@hide_locals
def renew_secrets(
    environ: MutableMapping[str, str], given: Mapping[str, Any], config: Config
) -> None:
    """Encrypt the secrets again if their key is gone, or belongs to another user.

    A server that begins as root has workers that cannot read root's key.
    """
    try:
        if encrypted := environ.get(_ENCRYPTED):
            _decrypt(encrypted)
    except SecretsUnreadable:
        values = {name: getattr(config, name) for name in _SECRETS if given.get(name)}
        environ[_ENCRYPTED] = _encrypt(_make_rows(values, environ), config, environ)


@hide_locals
def _make_rows(
    values: Mapping[str, Any], environ: Mapping[str, str]
) -> dict[str, list[Any]]:
    """Return each value with the variable that it overrides."""
    return {n: [value, environ.get(PREFIX + n.upper())] for n, value in values.items()}


def remove_settings(environ: MutableMapping[str, str]) -> dict[str, str]:
    """Remove what `export_settings` has recorded, and return those variables."""
    names = _SETTINGS, _ENCRYPTED
    return {name: environ.pop(name) for name in names if name in environ}


@hide_locals
def inherit_settings(environ: Mapping[str, str]) -> dict[str, Any]:
    """Return the parent's settings, unless this process has variables of its own.

    A changed variable overrides its setting. With another cluster, none is inherited.

    Raises:
        SecretsUnreadable: this process needs its parent's secrets, and lacks the key.
    """
    rows: dict[str, list[Any]] = json.loads(environ.get(_SETTINGS) or "{}")
    if "cluster" in rows and environ.get(PREFIX + "CLUSTER") != rows["cluster"][1]:
        return {}
    if encrypted := environ.get(_ENCRYPTED):
        try:
            rows |= _decrypt(encrypted)
        except SecretsUnreadable:
            if not any(map(environ.get, _OWN_SECRET)):
                raise
    return {
        name: value
        for name, (value, overridden) in rows.items()
        if environ.get(PREFIX + name.upper()) == overridden
    }


@hide_locals
def _encrypt(
    rows: Mapping[str, list[Any]], config: Config, environ: Mapping[str, str]
) -> str:
    """Encrypt with the first usable key; /dev/shm may be full."""
    plain = json.dumps(rows).encode()
    folders = list_directories(config.cluster, config.runtime_dir, environ)
    for folder, name in product(folders, _KEY_FILES):
        path = (folder.parent / name).absolute()
        with suppress(OSError, ConfigError):  # A child that needs them reports this.
            _create_key(path)
            if len(key := path.read_bytes()) == _KEY_BYTES:
                sealed = _seal(key, plain)
                streamed = _apply_stream(key + sealed, plain)
                return json.dumps([str(path), sealed.hex(), streamed.hex()])
    return json.dumps([str(path), "", ""])


@hide_locals
def _decrypt(text: str) -> dict[str, list[Any]]:
    path, sealed_hex, streamed_hex = json.loads(text)
    with suppress(OSError, ValueError):
        key = Path(path).read_bytes()
        sealed = bytes.fromhex(sealed_hex)
        plain = _unseal(key, sealed)
        if plain is None:  # Another key gives random bytes, which are no JSON.
            plain = _apply_stream(key + sealed, bytes.fromhex(streamed_hex))
        return dict(json.loads(plain.decode()))
    raise SecretsUnreadable(
        "its parent has passed a secret to meshcache.start, and the key to that is not "
        f"readable in {path}. Call meshcache.start here too, or set MESHCACHE_SECRET."
    )


@hide_locals
def _load_cipher(key: bytes) -> AESGCM | None:
    """Return None if another interpreter of this process has `cryptography`."""
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415
    except ImportError:
        return None
    return AESGCM(key)


@hide_locals
def _seal(key: bytes, plain: bytes) -> bytes:
    """Return a nonce, and *plain* under AES-GCM if that is available."""
    nonce = os.urandom(_NONCE_BYTES)
    cipher = _load_cipher(key)
    return nonce if cipher is None else nonce + cipher.encrypt(nonce, plain, None)


@hide_locals
def _unseal(key: bytes, sealed: bytes) -> bytes | None:
    """Undo `_seal`; return None if the parent or this process lacks AES-GCM.

    Raises:
        ValueError: the key is not the parent's, or the data was changed.
    """
    nonce, data = sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:]
    if not data or (cipher := _load_cipher(key)) is None:
        return None
    from cryptography.exceptions import InvalidTag  # noqa: PLC0415

    try:
        return cipher.decrypt(nonce, data, None)
    except InvalidTag:
        raise ValueError("the key does not fit") from None


@hide_locals
def _apply_stream(key: bytes, data: bytes) -> bytes:
    """Encrypt or decrypt *data* with SHAKE256 as a stream cipher."""
    stream = shake_256(key).digest(len(data))
    return bytes(left ^ right for left, right in zip(data, stream, strict=True))


def _create_key(path: Path) -> None:
    """Create the key's file atomically, unless it exists."""
    if IS_POSIX:
        ensure_private_dir(path.parent)
    else:  # The temporary folder is the user's own.
        path.parent.mkdir(exist_ok=True)
    if path.exists():
        return
    draft = path.with_suffix(f".{os.urandom(8).hex()}")
    try:
        draft.touch(0o600)
        with draft.open("wb") as file:
            file.write(os.urandom(_KEY_BYTES))
            file.flush()
            os.fsync(file.fileno())  # A power cut could leave an empty key.
        with suppress(FileExistsError):
            os.link(draft, path)
    finally:
        draft.unlink(missing_ok=True)
