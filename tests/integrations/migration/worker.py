"""A Django process of `fleet.py`. It runs the functions that its input names.

Its visitors judge each answer by a file that all processes share, and note the results
in a journal.
"""

from __future__ import annotations

import asyncio
import faulthandler
import fcntl
import io
import json
import mmap
import os
import random
import sys
import threading
import time
from pathlib import Path

import django
from django.conf import settings
from django.core.cache import caches
from django.core.management import CommandError, call_command

import meshcache
from meshcache.integrations.migration import mutex
from meshcache.integrations.migration.monitor import stop_monitors

FOLDER = Path(os.environ["SITE_FOLDER"])
SESSION = "django.contrib.sessions.cache"
SESSIONS, PRICES, HOUR = 300, 8, 3600

journal = os.open(FOLDER / "journal", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
with (FOLDER / "versions").open("r+b") as file:
    versions = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
begun, confirmed = versions[:PRICES], versions[PRICES:]
visitors, stopping = [], threading.Event()


def note(kind, value):
    os.write(journal, json.dumps([kind, value]).encode() + b"\n")


def make_alias(stage, name="site"):
    redis = {
        "BACKEND": "django_redis.cache.RedisCache",
        "LOCATION": os.environ["SITE_REDIS"],
    }
    mesh = {"BACKEND": "meshcache.integrations.django.MeshCache", "LOCATION": name}
    both = mesh | {
        "BACKEND": "meshcache.integrations.django.MigratingCache",
        "STAGE": stage,
        "REDIS": redis,
    }
    return {"redis": redis, "meshcache": mesh}.get(stage, both)


def enter(stage):
    """Change the settings, as a restart would."""
    stop_visitors()
    stop_monitors()
    settings.CACHES["default"] = make_alias(stage)
    caches["default"] = caches.create_connection("default")


def wait_for_hosts(count):
    node, end = meshcache.start(), time.monotonic() + 60
    while len({m.host_id for m in node.table().members}) != count or not node.settled:
        if time.monotonic() > end:
            raise TimeoutError
        time.sleep(0.05)


def manage(*arguments):
    output = io.StringIO()
    try:
        call_command(*arguments, stdout=output)
    except CommandError as error:
        return False, f"{output.getvalue()}{error}"
    return True, output.getvalue()


def call(method, *arguments):
    return getattr(caches["default"], method)(*arguments)


def remove_mutex():
    mutex.Mutexes.acquire = lambda *_: mutex.Hold(b"", "", had_expired=False)
    mutex.Mutexes.release = lambda *_: True


def fill():
    caches["default"].set_many({f"{SESSION}{n}": n for n in range(SESSIONS)}, HOUR)


def count_logouts():
    keys = [f"{SESSION}{n}" for n in range(SESSIONS)]
    return SESSIONS - len(caches["default"].get_many(keys))


def read_session(cache):
    if cache.get(f"{SESSION}{(n := random.randrange(SESSIONS))}") != n:
        note("wrong", "logged out")


def log_in_or_out(cache):
    """Start a session, and end every second one."""
    key = f"{SESSION}:{os.urandom(8).hex()}"
    if not cache.add(key, 1, HOUR):
        return
    if random.random() < 0.5:
        note("login", key)
    elif cache.delete(key):
        note("logout", key)


def find_price(version):
    """Return the value after so many writes. Every third is a delete."""
    return [version] if version % 3 else None


def read_price(cache):
    least = confirmed[item := random.randrange(PRICES)]
    value = cache.get(f"price:{item}")
    if value not in map(find_price, range(least, begun[item] + 1)):
        note("wrong", "old value" if value else "lost value")


def try_flock(file):
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def change_price(cache):
    key = f"price:{(item := random.randrange(PRICES))}"
    with (FOLDER / key).open("w") as file:
        if not try_flock(file):
            return
        version = begun[item] = begun[item] + 1
        if (price := find_price(version)) is None:
            random.choice([cache.delete] * 9 + [cache.delete_pattern])(key)
        elif version % 2:
            assert cache.set(key, price, HOUR)
        else:  # The second key has racing writers.
            assert not asyncio.run(cache.aset_many({key: price, "last": key}, HOUR))
        confirmed[item] = version


def count_order(cache):
    cache.add("orders", 0, HOUR)
    note("count", count := cache.incr("orders"))
    if cache.add(f"prize:{count // 4}", count, HOUR):
        note("prize", count // 4)


def run_job(cache):
    lock = cache.lock("job", timeout=HOUR)
    if lock.acquire(blocking=False):
        with (FOLDER / "job").open("w") as file:
            if not try_flock(file):
                note("wrong", "two holders")
            time.sleep(0.005)
        lock.release()


def visit(pause):
    cache, end = caches["default"], time.monotonic() + 600
    actions = [read_session, read_price, change_price, count_order, run_job]
    actions.append(log_in_or_out)
    while not stopping.wait(pause) and time.monotonic() < end:
        action, began = random.choice(actions), time.monotonic()
        try:
            action(cache)
        except Exception as error:  # noqa: BLE001 - the test judges it
            note("error", f"{action.__name__}: {type(error).__name__}")
        if (seconds := time.monotonic() - began) > 0.1:
            note("slow", [os.getpid(), action.__name__, seconds])


def start_visitors(pause=0.002):
    stopping.clear()
    visitors[:] = [threading.Thread(target=visit, args=[pause]) for _ in range(2)]
    for thread in visitors:
        thread.start()


def stop_visitors():
    stopping.set()
    for thread in visitors:
        thread.join()


def serve(functions):
    settings.configure(INSTALLED_APPS=["meshcache"], CACHES={"default": {}})
    django.setup()
    try:
        for line in sys.stdin:
            name, *arguments = json.loads(line)
            print(json.dumps((globals() | functions)[name](*arguments)), flush=True)
    finally:
        faulthandler.dump_traceback_later(40)  # The log then explains a slow exit.
        stop_visitors()


if __name__ == "__main__":
    serve({})
