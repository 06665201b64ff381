"""Name the options of a systemd unit that keep a node from working.

Outside a unit, this costs one read of /proc. Inside, the options are read from the
unit's files, because a sandbox often cannot reach systemd. They only decide warnings.
"""

from __future__ import annotations

import errno
import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from meshcache.config import Config
from meshcache.errors import ConfigError
from meshcache.host.cgroups import MEMBERSHIPS
from meshcache.host.wakeups import Port
from meshcache.logs import Logger
from meshcache.transport.nonblocking import find_library

_UNIT_FOLDERS: Final = (
    *("/lib/systemd/system", "/usr/lib/systemd/system"),
    *("/usr/local/lib/systemd/system", "/run/systemd/system"),
    *("/etc/systemd/system", "/run/systemd/transient"),
)
"""A later one overrides an earlier one; see systemd.unit(5)."""
_OPTION: Final = re.compile(r"(?m)^\s*(\w+) *= *(.*)")
_LISTS: Final = frozenset({"IPAddressAllow", "TemporaryFileSystem"})
_OFF: Final = frozenset({"", "0", "no", "false", "off"})
_READ_ONLY: Final = frozenset({"ProtectSystem", "ProtectHome", "ReadOnlyPaths"})
_TEMPORARY: Final = "/tmp /var/tmp"  # noqa: S108 - only compared
_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - likewise

_TRIAL: Final = """
import ctypes, sys
zmq = ctypes.CDLL(sys.argv[1])
zmq.prctl(4, 0, 0, 0, 0)  # PR_SET_DUMPABLE: leave no core dump.
zmq.zmq_ctx_new.restype = zmq.zmq_socket.restype = ctypes.c_void_p
context = ctypes.c_void_p(zmq.zmq_ctx_new())
zmq.zmq_close(ctypes.c_void_p(zmq.zmq_socket(context, 0)))
zmq.zmq_ctx_term(context)
"""
_TRIAL_POLLS: Final = 2000
_TRIAL_POLL_INTERVAL: Final = 0.005

_log = Logger("meshcache.node")


def check_sandbox(config: Config, store: Path | None) -> None:
    """Warn of options that cost the entries of *store*, or isolate this process.

    Raises:
        ConfigError: the unit forbids what every node needs.
    """
    unit = _find_unit()
    if sys.platform != "linux" or not (unit or "INVOCATION_ID" in os.environ):
        return
    if _is_zeromq_killed():
        raise ConfigError(
            "the SystemCallFilter of this systemd unit would kill the process when "
            "ZeroMQ starts its threads; allow @system-service, and add "
            "SystemCallFilter=sched_setscheduler after any ~@resources"
        )
    try:
        Port().close()
    except OSError as error:
        if error.errno in {errno.EAFNOSUPPORT, errno.EPERM}:
            raise ConfigError(
                "the processes of a host need ports on 127.0.0.1; in this systemd "
                "unit, add AF_INET to RestrictAddressFamilies, or remove SocketBindDeny"
            ) from None
    if unit and not config.observer:
        for problem in _list_problems(_read_options(unit), config, store):
            _log.warn_once("The systemd unit %s has %s.", unit, problem)


def _find_unit() -> str:
    with suppress(OSError, ValueError):
        if found := re.search(r"(?m)/([^/\n]+\.service)$", MEMBERSHIPS.read_text()):
            return found[1]
    return ""


def _read_options(unit: str) -> dict[str, str]:
    """Return the value of each option that is on, with those of drop-ins."""
    prefixes = (f"{unit[: dash.end()]}.service" for dash in re.finditer("-", unit))
    names = "service", *prefixes, re.sub(r"@.*\.", "@.", unit), unit
    paths = [Path(folder, name) for name in names for folder in _UNIT_FOLDERS]
    options: dict[str, str] = {}
    with suppress(OSError, ValueError):
        drop_ins = {f.name: f for p in paths for f in Path(f"{p}.d").glob("*.conf")}
        files = [*filter(Path.is_file, paths)][-1:]
        for file in files + [drop_ins[name] for name in sorted(drop_ins)]:
            for name, text in _OPTION.findall(file.read_text()):
                earlier = options.get(name, "") if text and name in _LISTS else ""
                options[name] = f"{earlier} {text}".strip()
        return {name: text for name, text in options.items() if text not in _OFF}
    return {}


def _list_problems(
    options: dict[str, str], config: Config, store: Path | None
) -> Iterator[str]:
    if config.seeds and "PrivateNetwork" in options:
        yield "PrivateNetwork, which hides the other hosts"
    is_local = {*options.get("IPAddressAllow", "").split()} <= {"localhost"}
    if config.seeds and is_local and options.get("IPAddressDeny") == "any":
        yield "IPAddressDeny=any; list the other hosts in IPAddressAllow"
    advice = "Use a RuntimeDirectory with RuntimeDirectoryPreserve=yes as runtime_dir"
    if store is None:
        folder = config.arena_dir or config.runtime_dir or _SHARED_MEMORY
        names = options.keys() & {*_READ_ONLY, "InaccessiblePaths", "DynamicUser"}
        if names and not os.access(folder, os.W_OK):
            yield f"{', '.join(sorted(names))}, and cannot write to {folder}. {advice}"
        return
    is_preserved = "RuntimeDirectoryPreserve" in options
    is_covered = _SHARED_MEMORY in options.get("TemporaryFileSystem", "")
    emptied = {
        "DynamicUser": f"{_SHARED_MEMORY} {_TEMPORARY}",
        "RemoveIPC": _SHARED_MEMORY if os.geteuid() else "",
        "PrivateTmp": _TEMPORARY,
        "RuntimeDirectory": "" if is_preserved else os.getenv("RUNTIME_DIRECTORY", ""),
        "TemporaryFileSystem": _SHARED_MEMORY if is_covered else "",
    }
    for name in sorted(options.keys() & emptied.keys()) if config.linger else ():
        if any(map(store.is_relative_to, emptied[name].replace(":", " ").split())):
            yield f"{name}, so a stop removes the entries in {store}. {advice}"


@cache
def _is_zeromq_killed() -> bool:
    """Start ZeroMQ in another process, if this one has a filter of system calls.

    Each thread of libzmq calls `sched_setscheduler`, with no option to leave that out,
    and aborts if it fails. A process cannot read its own filter.
    """
    posix = sys.modules["posix"]  # gevent patches `os` and `subprocess`.
    # In an embedded interpreter, `sys.executable` is the server.
    python = "{}/bin/python{}.{}".format(sys.base_exec_prefix, *sys.version_info)
    with suppress(OSError):
        if b"Seccomp:\t2" not in Path("/proc/self/status").read_bytes():
            return False
        command = [python, "-I", "-S", "-c", _TRIAL, find_library()]
        pid = posix.posix_spawn(python, command, os.environ)
        for _ in range(_TRIAL_POLLS):
            ended, status = posix.waitpid(pid, os.WNOHANG)
            if ended:
                return os.WTERMSIG(status) in {signal.SIGSYS, signal.SIGABRT}
            time.sleep(_TRIAL_POLL_INTERVAL)
        os.kill(pid, signal.SIGKILL)
        posix.waitpid(pid, 0)
    return False
