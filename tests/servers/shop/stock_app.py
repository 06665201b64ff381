"""An application with a cache and slow requests, for stock configurations."""

import asyncio
import os
import signal
import sys
import time
from pathlib import Path

import meshcache

things = meshcache.Cache("things", ttl=600)
HABITS = os.environ.get("HABITS", "").split()


def work(seconds):
    Path("requested").touch()
    time.sleep(float(seconds))


def wsgi(environ, start_response):
    work(environ["PATH_INFO"][1:])
    start_response("200 OK", [])
    return [str(len(things.get_many(range(400)))).encode()]


async def asgi(scope, _receive, send):
    if scope["type"] == "http":
        await asyncio.to_thread(work, scope["path"][1:])
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"done"})


def note_fork():
    Path("forked").touch()


def stay(*_):
    """Use the cache, and run on, as a process beside the workers does."""
    things.get(0)
    time.sleep(600)


if "celery" in sys.modules:
    app = sys.modules["celery"].Celery(broker=os.environ["REDIS"])
    app.task(work)
if "reads" in HABITS:
    things.get(0)
if "postfork" in HABITS:
    import uwsgidecorators

    uwsgidecorators.postfork(note_fork)
if "timer" in HABITS:
    import uwsgidecorators

    @uwsgidecorators.timer(1)
    def remind(_):
        if Path("due").exists():
            Path("due").unlink()
            work(5)


if "hook" in HABITS:
    sys.modules["uwsgi"].post_fork_hook = note_fork
if "spools" in HABITS:
    sys.modules["uwsgi"].spooler = stay
    sys.modules["uwsgi"].spool({b"task": b"stay"})
if "dirty" in HABITS:
    from gunicorn.dirty import DirtyApp

    class Model(DirtyApp):
        def init(self):
            things.get(0)


if sys.argv[1:] == ["once"]:
    things.get(0)
    meshcache.stop()
    Path("ran").touch()
elif __name__ == "__main__":
    if "exits" in HABITS:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    stay()
