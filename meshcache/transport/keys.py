"""The cluster key: 32 secret bytes that all members share.

The key is derived from `secret` with scrypt, which is deliberately slow, so that a
captured handshake or a directory name does not allow fast guessing. The cluster name is
the salt, so two clusters with the same secret have different keys.

Without a secret, a cluster is limited to one host. Its nodes share a random key in a
directory that only this user can access:

    <runtime_dir, $XDG_RUNTIME_DIR or /tmp>/meshcache-<uid>/key

The first node creates the file, and later ones read it. Other users cannot, so they
cannot connect to the loopback ports either. Such directories are cleaned periodically,
so running nodes restore the file if it disappears.
"""

from __future__ import annotations

import logging
import os
import stat
from functools import lru_cache
from pathlib import Path
from typing import Final, final

from meshcache.clock import monotonic
from meshcache.config import Config
from meshcache.config.runtime_dir import directory_path, ensure_private_dir
from meshcache.errors import ConfigError
from meshcache.transport.keyring import Keyring

try:
    import fcntl
except ImportError:  # pragma: no cover - Windows, where nodes do not find each other
    fcntl = None  # type: ignore[assignment]

__all__ = ["KEY_BYTES", "ClusterKey", "derive_key"]

KEY_BYTES: Final = 32

_COST: Final = 2**14
_BLOCK: Final = 8
"""scrypt takes 16 MB and some 50 ms with these, once in a process and its children."""

_LOCK_TIMEOUT: Final = 1.0
"""Seconds for which another process may take to write a key of 32 bytes."""

_OPEN: Final = (
    os.O_RDWR
    | os.O_CREAT
    | getattr(os, "O_NOFOLLOW", 0)
    | getattr(os, "O_NONBLOCK", 0)
    | getattr(os, "O_CLOEXEC", 0)
)

_log = logging.getLogger("meshcache.transport")


@lru_cache(maxsize=16)
def derive_key(secret: str, cluster: str) -> bytes:
    """Derive the cluster key from a secret and the cluster name."""
    # It loads OpenSSL: megabytes that a node without a secret has no use for.
    from hashlib import scrypt  # noqa: PLC0415

    salt = b"meshcache " + cluster.encode()
    return scrypt(
        secret.encode(),
        salt=salt,
        n=_COST,
        r=_BLOCK,
        p=1,
        maxmem=2 * 128 * _COST * _BLOCK,
        dklen=KEY_BYTES,
    )


@final
class ClusterKey:
    """The cluster key that a node uses. Thread-safe.

    Attributes:
        value: the key; None in a cluster that is `insecure`.
        keyring: that key, and those of the accepted secrets.
    """

    __slots__ = ("_path", "keyring", "value")

    def __init__(self, config: Config) -> None:
        self._path: Path | None = None
        self.value: bytes | None = None
        if config.secret is not None:
            self.value = derive_key(config.secret, config.cluster)
        elif not config.insecure:
            self.value = self._from_host(config)
        accepted = (
            derive_key(each, config.cluster) for each in config.accepted_secrets
        )
        self.keyring: Final = Keyring(self.value, accepted)

    def _from_host(self, config: Config) -> bytes:
        place = directory_path(config.cluster, config.runtime_dir, os.environ)
        made = os.urandom(KEY_BYTES)
        try:
            found = _read_or_create(place.parent / "key", made)
        except (OSError, ConfigError) as error:
            # Discovery needs the same directory, and reports the same error.
            level = logging.INFO if config.directory else logging.WARNING
            _log.log(
                level,
                "cannot read or create the host key, so no other process can connect "
                "to this one: %s. Set runtime_dir to a writable directory, or set a "
                "secret.",
                error,
            )
            return made
        self._path = place.parent / "key"
        return found

    def is_current(self) -> bool:
        """Return whether new processes on this host will get the same key.

        The key file is restored if it was removed.
        """
        if self._path is None or self.value is None:
            return True
        try:
            return _read_or_create(self._path, self.value) == self.value
        except (OSError, ConfigError):
            return True  # No other process can read a key from there either.


def _read_or_create(path: Path, key: bytes) -> bytes:
    """Return the key in the file, first writing *key* there if it has none.

    Raises:
        ConfigError: other users can access the directory or the file.
        OSError: it cannot be read or written.
    """
    ensure_private_dir(path.parent)
    fd = os.open(path, _OPEN, stat.S_IRUSR | stat.S_IWUSR)
    try:
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode) or found.st_uid != os.geteuid():
            raise ConfigError(
                f"the key file {path} is not a regular file that only this user can "
                "access; remove it"
            )
        known = os.pread(fd, KEY_BYTES, 0)
        if len(known) == KEY_BYTES:
            return known
        _lock(fd)
        known = os.pread(fd, KEY_BYTES, 0)
        if len(known) < KEY_BYTES:
            os.pwrite(fd, key, 0)
            known = key
        return known
    finally:
        os.close(fd)


def _lock(fd: int) -> None:
    """Lock the file against other writers until it is closed."""
    end = monotonic() + _LOCK_TIMEOUT
    while fcntl is not None:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if monotonic() > end:
                raise
        else:
            return
