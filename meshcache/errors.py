"""The exception hierarchy.

    MeshCacheError
    ├── ConfigError (ValueError)        an invalid setting or option
    ├── KeyRefused (TypeError)          an argument without a stable encoding
    ├── SerializationError (TypeError)  a value that cannot be serialized
    ├── ValueTooLarge (ValueError)      a value or key over its limit
    ├── NotANumber (TypeError)          incr or decr on a non-integer
    ├── KeyMissing (KeyError)           incr or decr on a missing key, with initial=None
    ├── LockError
    │   ├── LockTimeout (TimeoutError)  `with lock:` waited longer than its timeout
    │   └── LockNotHeld                 the lock expired, or was never acquired
    ├── NodeClosed                      the node was stopped
    ├── NotReady (TimeoutError)         wait_ready gave up
    ├── PeerUnavailable                 a write that did not reach its owner
    │   └── PeerTimeout (TimeoutError)  a write whose outcome is not known
    ├── LoadError                       a loader raised in another process
    │   ├── LoadTimeout (TimeoutError)  a load took longer than load_timeout
    │   └── RecursiveLoad               a loader asked for its own key
    └── ProtocolError                   never raised into the application
        ├── LocalProtocolError          an invalid outgoing message
        └── RemoteProtocolError         an invalid message from a peer

Reads do not raise when the cluster fails: they wait, and then miss or load locally.
"""

from __future__ import annotations


class MeshCacheError(Exception):
    """The base class of all meshcache errors."""


class ConfigError(MeshCacheError, ValueError):
    """A setting or option is invalid. Nothing was started or changed."""


class KeyRefused(MeshCacheError, TypeError):
    """A key or argument has no stable encoding. Nothing was read or stored."""


class SerializationError(MeshCacheError, TypeError):
    """A value cannot be serialized without loss. Nothing was stored."""


class ValueTooLarge(MeshCacheError, ValueError):
    """A key, a value or a counter's step exceeds its limit. Nothing was stored."""


class NotANumber(MeshCacheError, TypeError):
    """`incr` or `decr` found a value that is not an integer, and left it unchanged."""


class KeyMissing(MeshCacheError, KeyError):
    """`incr` or `decr` with `initial=None` found no key. Nothing was stored."""

    # KeyError's own `__str__` would put quotes around the message.
    __str__ = Exception.__str__


class LockError(MeshCacheError):
    """A lock from `Cache.lock` could not be acquired, extended or released."""


class LockTimeout(LockError, TimeoutError):
    """A `with` block timed out waiting for another caller to release a lock."""


class LockNotHeld(LockError):
    """A lock was extended or released after it expired, or before it was acquired."""


class NodeClosed(MeshCacheError):
    """The node was stopped before or during the operation. Nothing was stored."""


class NotReady(MeshCacheError, TimeoutError):
    """`wait_ready` timed out. The node keeps looking for peers."""


class PeerUnavailable(MeshCacheError):
    """The owner is unreachable, or this host is cut off.

    The write was not done, unless this is the subclass `PeerTimeout`. So catch that one
    first if you repeat the write.
    """


class PeerTimeout(PeerUnavailable, TimeoutError):
    """The owner timed out or failed: the write may or may not have been done.

    Do not repeat an `incr` after it, because that could count twice.
    """


class LoadError(MeshCacheError):
    """A load failed for another caller, possibly in another process.

    A waiter raises a copy of the loader's exception, with this as its `__cause__`.

    Attributes:
        type_name: the exception's `module.qualname` where it was raised.
        remote_message: its `str()`.
        remote_traceback: its formatted traceback.
    """

    def __init__(
        self, type_name: str, remote_message: str, remote_traceback: str = ""
    ) -> None:
        super().__init__(type_name, remote_message, remote_traceback)
        self.type_name = type_name
        self.remote_message = remote_message
        self.remote_traceback = remote_traceback

    def __str__(self) -> str:
        text = f"{self.type_name}: {self.remote_message}"
        if self.remote_traceback:
            text += f"\n\nwhere the loader ran:\n{self.remote_traceback}"
        return text


class LoadTimeout(LoadError, TimeoutError):
    """A load took longer than `load_timeout`. Nothing was stored for this waiter.

    The loader may still be running; if it ends, its value is stored for others.
    With the option `wait_timeout`, a waiter runs the loader itself instead.
    """


class RecursiveLoad(LoadError):
    """A loader requested, directly or indirectly, the key that it is loading.

    The inner call fails instead of deadlocking. Nothing was stored.
    """


class ProtocolError(MeshCacheError):
    """The base class for violations of the wire protocol."""


class LocalProtocolError(ProtocolError):
    """An outgoing message violates the wire protocol. It was not sent."""


class RemoteProtocolError(ProtocolError):
    """A peer's message violates the wire protocol. The frame was dropped.

    The driver counts and logs it; it is never raised into the application.

    Attributes:
        reason: a short word for the counter, such as "magic" or "field".
    """

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
