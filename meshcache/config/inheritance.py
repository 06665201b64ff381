"""Pass the settings that were given in code on to child processes.

A child that is not forked would otherwise use another cluster, where its deletes are
lost. They travel in the environment, and only a default node without settings reads
them.

Every subprocess gets that environment, and some print it. So secrets travel encrypted,
with a random key in the user's private runtime directory. That file reveals nothing by
itself. So it can stay when its process is killed, or exits before a child has started.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from hashlib import shake_256
from pathlib import Path
from typing import Any, Final

from meshcache.config.config import Config
from meshcache.config.environment import PREFIX
from meshcache.config.runtime_dir import ensure_private_dir, list_directories
from meshcache.config.system import IS_POSIX
from meshcache.errors import ConfigError
from meshcache.redaction import hide_locals

_SETTINGS: Final = "_MESHCACHE_SETTINGS_AND_SECRETS"
"""A parent of release 0.12 has its secrets in this one too."""
_ENCRYPTED: Final = "_MESHCACHE_ENCRYPTED_SECRETS"

_SECRETS: Final = "secret", "accepted_secrets", "gateway_password"
_OWN_SECRET: Final = PREFIX + "SECRET", PREFIX + "SECRET_FILE"
_KEY_FILE: Final = "inheritance.key"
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
    """Encrypt with a key in the first usable directory; /dev/shm may be full."""
    nonce, data = os.urandom(_NONCE_BYTES), b""
    for folder in list_directories(config.cluster, config.runtime_dir, environ):
        path = folder.parent / _KEY_FILE
        with suppress(OSError, ConfigError):  # A child that needs them reports this.
            _create_key(path)
            data = _apply_key(path.read_bytes() + nonce, json.dumps(rows).encode())
            break
    return json.dumps([str(path.absolute()), nonce.hex(), data.hex()])


@hide_locals
def _decrypt(text: str) -> dict[str, list[Any]]:
    path, nonce, data = json.loads(text)
    # Another key gives random bytes, which are no JSON.
    with suppress(OSError, ValueError):
        key = Path(path).read_bytes() + bytes.fromhex(nonce)
        return dict(json.loads(_apply_key(key, bytes.fromhex(data)).decode()))
    raise SecretsUnreadable(
        "its parent has passed a secret to meshcache.start, and the key to that is not "
        f"readable in {path}. Call meshcache.start here too, or set MESHCACHE_SECRET."
    )


@hide_locals
def _apply_key(key: bytes, data: bytes) -> bytes:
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
        draft.write_bytes(os.urandom(_KEY_BYTES))
        with suppress(FileExistsError):
            os.link(draft, path)
    finally:
        draft.unlink(missing_ok=True)
