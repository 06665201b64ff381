"""Forks at bad moments, and forks that skip Python's handlers."""

from __future__ import annotations

import subprocess
import sys

import pytest

from meshcache import native

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TWO_HOSTS = """
import ctypes, os, signal, sys, threading, time
import meshcache

def make_host(**settings):
    secret = "a secret of these tests only"
    return meshcache.Node(
        bind="127.0.0.1:0", directory=False, host_lane=False, secret=secret, **settings
    )

def check_child(fork, check):
    if not (child := fork()):
        signal.alarm(40)
        os._exit(0 if check() else 1)
    assert 0 == os.waitpid(child, 0)[1]
"""


@pytest.fixture
def run(tmp_path, cluster, monkeypatch):
    monkeypatch.setenv("MESHCACHE_CLUSTER", cluster)
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("MESHCACHE_LINGER", "0")

    def run(program, *arguments, timeout=50):
        command = [sys.executable, "-W", "ignore", "-c", program, *arguments]
        done = subprocess.run(
            command, capture_output=True, timeout=timeout, check=False
        )
        assert 0 == done.returncode, done.stderr.decode()

    return run


FORK_IN_A_STEP = """
import hashlib
from meshcache.lifecycle.member import ClusterRunner
from meshcache.transport import tcp

reached, inside = threading.Event(), []

def slow(step):
    def call(*arguments, **options):
        if not reached.is_set():
            inside.append(step)
            reached.set()
            time.sleep(0.3)
            inside.clear()
        return step(*arguments, **options)
    return call

class SlowChannel:
    def __init__(self, *arguments, server):
        self.channel = create_channel(*arguments, server=server)
        self.is_slow = server == (sys.argv[1] == "accepting")

    def __getattr__(self, name):
        found = getattr(self.channel, name)
        return slow(found) if self.is_slow and name in {"shake", "take"} else found

create_channel = tcp.create_channel
match sys.argv[1]:
    case "key":
        hashlib.scrypt = slow(hashlib.scrypt)
    case "start":
        ClusterRunner._build = slow(ClusterRunner._build)
    case "context":
        tcp.create_channel = slow(create_channel)
    case _:
        tcp.create_channel, meshcache.native.desk = SlowChannel, lambda: None

def connect():
    from meshcache.transport.keys import derive_key

    key = derive_key("a secret of these tests only", os.environ["MESHCACHE_CLUSTER"])
    address = make_host().me.data_address
    tcp.connect(address, key, 100, 5.0, 5.0).close()

thread = threading.Thread(target=connect)
thread.start()
assert reached.wait(30)
check_child(os.fork, lambda: not inside)
thread.join()
"""


@pytest.mark.parametrize("step", ["key", "start", "context", "dialling", "accepting"])
def test_fork_waits_for_a_thread_that_starts_a_node_or_is_in_openssl(run, step):
    run(TWO_HOSTS + FORK_IN_A_STEP, step)


FORK_AT_EACH_STEP = """
import concurrent.futures.thread, itertools  # Its fork handler takes a lock.

cache, begun, handled = meshcache.Cache("teas"), threading.Event(), []
os.register_at_fork(before=lambda: (handled.append(1), begun.set()))

def use_cache():
    return cache.get_or_load("sencha", lambda: 7) == 7

def use_cache_in_child():
    is_right = use_cache()
    meshcache.stop()
    return is_right

def start_and_fork(step):
    seen, children = set(), []
    fork = threading.Thread(
        target=lambda: children.append(check_child(os.fork, use_cache_in_child))
    )

    def trace(frame, *_):
        if frame.f_globals.get("__name__", "").startswith("meshcache"):
            seen.add(frame.f_code)
        if len(seen) == step and not begun.is_set():
            fork.start()
            begun.wait()
            fork.join(0.02)  # It forks now, unless this step delays forks.

    begun.clear(), handled.clear()
    sys.settrace(trace)
    assert use_cache()
    sys.settrace(None)
    if begun.is_set():
        fork.join()
        assert (1, 1) == (len(handled), len(children)), step
    meshcache.stop()
    return 0 if begun.is_set() else 77

# Each step is the first call of a function, in a process that has never had a node.
for step in itertools.count(1, int(sys.argv[1])):
    if not (process := os.fork()):
        signal.alarm(40)
        os._exit(start_and_fork(step))
    if status := os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]):
        break
assert (77, True) == (status, step > 100), (status, step)
"""


@pytest.mark.timeout(900)
@pytest.mark.parametrize("stride", [12, pytest.param(1, marks=pytest.mark.release)])
def test_a_fork_is_safe_at_each_step_of_the_first_start(run, stride):
    run(TWO_HOSTS + FORK_AT_EACH_STEP, str(stride), timeout=50 + 800 / stride)


SILENT_PEER = """
import socket
from meshcache import forks
from meshcache.transport import tcp

forks.MAX_DELAY = 600
silent = socket.create_server(("127.0.0.1", 0))
arguments = f"127.0.0.1:{silent.getsockname()[1]}", bytes(32), 100, 600.0, 600.0
threading.Thread(target=tcp.connect, args=arguments, daemon=True).start()
connection = silent.accept()[0]
assert connection.recv(1)
check_child(os.fork, lambda: True)
"""


def test_fork_does_not_wait_for_a_silent_peer(run):
    run(TWO_HOSTS + SILENT_PEER)


FORK_IN_C = """
import subprocess

other = make_host().start()
node = make_host(seeds=[other.me.address], observer=True).wait_ready(peers=1)
cache = node.cache("things")
assert [] == cache.set_many(dict.fromkeys(range(20), "value"))
parent = node.me.node_id

def hold_the_gil():
    while not is_done:
        pass

def use_the_cache():
    is_read = 20 == len(cache.get_many(range(20)))
    cache.clear()
    return is_read and node.me.node_id != parent

is_done = False
threading.Thread(target=hold_the_gil, daemon=True).start()
def fork():
    global is_done
    child = getattr(ctypes, sys.argv[1])(None).fork()
    is_done = True
    return child

check_child(fork, use_the_cache)
assert {} == cache.get_many(range(20))

handled = []
os.register_at_fork(before=lambda: handled.append(True))
subprocess.run(["true"], group=os.getgid(), check=True)  # That rules out vfork.
assert [] == handled
check_child(os.fork, lambda: 1 == len(handled))
"""


@pytest.mark.skipif(not native.built, reason="needs the compiled part")
@pytest.mark.parametrize(
    "library",
    ["CDLL", pytest.param("PyDLL", marks=pytest.mark.release)],
    ids=["no GIL", "GIL held"],
)
def test_child_of_a_fork_in_c_gets_a_working_node(run, library):
    run(TWO_HOSTS + FORK_IN_C, library)


PATCHED_AFTER_THE_FORK = """
node = meshcache.node()

def start_in_greenlets():
    from gevent import joinall, monkey, spawn

    monkey.patch_all()
    joinall([spawn(node.start) for _ in range(4)], raise_error=True)
    return 1 == len(made)

made, make = [], node.make_runtime
node.make_runtime = lambda *given, **options: made.append(1) or make(*given, **options)
check_child(os.fork, start_in_greenlets)
"""


def test_greenlets_start_one_node_if_gevent_patches_after_the_fork(run):
    pytest.importorskip("gevent")
    run(TWO_HOSTS + PATCHED_AFTER_THE_FORK)
