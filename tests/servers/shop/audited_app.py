"""An application that names what meshcache has changed in its process.

It finds the package's functions wherever the standard library or a server holds them.
As a script, it also compares the interpreter before the import and after a stop.
"""

import asyncio
import atexit
import gc
import json
import logging
import multiprocessing.util
import os
import signal
import socket
import sys
import warnings
from functools import partial
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

SERVERS = {"billiard", "celery", "granian", "gunicorn", "hypercorn", "rq"}
SERVERS |= {"uvicorn", "uwsgi", "waitress"}
registered = set()


def is_ours(value, depth=2):
    kind = type(value)
    if issubclass(kind, (list, tuple)):
        return depth > 0 and any(is_ours(each, depth - 1) for each in value)
    if kind is partial:
        return is_ours(value.func)
    if not callable(value):
        return False
    if kind.__name__ in {"function", "method"}:  # `wraps` changes one of these.
        modules = getattr(value, "__globals__", {}).get("__name__"), value.__module__
    else:
        modules = ((value if issubclass(kind, type) else kind).__module__,)
    return any(str(module).startswith("meshcache") for module in modules)


def list_attributes():
    """Return the callables of the standard library and the servers, by name."""
    found = {}
    for name, module in sys.modules.copy().items():
        is_foreign = name.partition(".")[0] in {*sys.stdlib_module_names, *SERVERS}
        if is_foreign and isinstance(module, ModuleType):
            found[f"{name}.__class__"] = type(module)
            for key, value in vars(module).copy().items():
                found[f"{name}.{key}"] = value
                if issubclass(type(value), type):
                    found |= {f"{name}.{key}.{k}": v for k, v in vars(value).items()}
    found = {name: value for name, value in found.items() if callable(value)}
    for number in signal.Signals:
        found[f"signal.{number.name}"] = signal.getsignal(number)
    return found | {
        "sys.meta_path": [*sys.meta_path, *map(type, sys.meta_path)],
        "sys.path_hooks": [*sys.path_hooks],
    }


def read_state():
    return list_attributes() | {
        "os.environ": dict(os.environ),
        "sys.path": [*sys.path],
        "sys.setswitchinterval": sys.getswitchinterval(),
        "sys.setrecursionlimit": sys.getrecursionlimit(),
        "gc.set_threshold": (gc.isenabled(), gc.get_threshold()),
        "socket.setdefaulttimeout": socket.getdefaulttimeout(),
        "signal.pthread_sigmask": signal.pthread_sigmask(signal.SIG_BLOCK, ()),
        "logging.root": (logging.root.level, [*logging.root.handlers]),
        "warnings.filters": [*warnings.filters],
    }


def find_hooks():
    hooks = {name for name, value in list_attributes().items() if is_ours(value)}
    for each in gc.get_objects():
        kind = type(each)
        if kind is multiprocessing.util.Finalize and is_ours(each._callback):
            hooks.add("multiprocessing.util.Finalize")
        elif str(kind.__module__).partition(".")[0] in SERVERS and kind.__dictoffset__:
            state = object.__getattribute__(each, "__dict__")
            for key in (key for key, value in state.items() if is_ours(value)):
                owner = "worker" if "Worker" in kind.__name__ else kind.__name__
                hooks.add(state["name"] if key == "receivers" else f"{owner}.{key}")
    return hooks | registered


def spy(name, register):
    def record(*args, **kwargs):
        if sys._getframe(1).f_globals["__name__"].startswith("meshcache"):
            registered.add(name)
        return register(*args, **kwargs)

    return record


def report(*_):
    things.get(0)
    Path("hooks.new").write_text(json.dumps([*find_hooks()]))
    Path("hooks.new").replace("hooks")


def wsgi(_environ, start_response):
    report()
    start_response("200 OK", [])
    return [b"0"]


async def asgi(scope, _receive, send):
    if scope["type"] == "http":
        report()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"0"})


before = read_state()
with (
    patch("atexit.register", spy("atexit", atexit.register)),
    patch("os.register_at_fork", spy("os.register_at_fork", os.register_at_fork)),
):
    import meshcache

    things = meshcache.Cache("things", ttl=600)
    if __name__ == "__main__":
        things.get_or_load(0, str)
        asyncio.run(things.aset(1, "value"))
        meshcache.stop()

if "celery" in sys.modules:
    app = sys.modules["celery"].Celery(broker=os.environ["REDIS"])
    app.task(report)
if __name__ == "__main__":
    after = read_state()
    registered |= {name for name, value in before.items() if after.get(name) != value}
    report()
