"""Nodes meet in several default directories, and agree on the host key and ports."""

import os
import socket

import pytest

from meshcache.config import Config, runtime_dir
from meshcache.config.address import Address
from meshcache.config.runtime_dir import directory_path, list_directories
from meshcache.discovery import Directories, Directory
from meshcache.errors import ConfigError
from meshcache.gateways.port import Port
from meshcache.transport.keys import ClusterKey
from tests.discovery.test_directory import list_descriptors, record


@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Return a function that gives this process the view of a service or a login."""

    def make(name):
        (tmp_path / name).mkdir(exist_ok=True)
        return str(tmp_path / name)

    def enter_environment(tmp="tmp", session=None):
        monkeypatch.setattr(runtime_dir, "_SHARED_MEMORY", make("shm"))
        monkeypatch.setattr(runtime_dir, "_TMP", make(tmp))
        monkeypatch.setenv("XDG_RUNTIME_DIR", make(session) if session else "")
        return list_directories("default", None, os.environ)

    return enter_environment


@pytest.fixture
def register():
    """Register a node in a list of directories, or in one as release 0.2 does."""
    made = []

    def register_node(number, where):
        directory = Directories(where) if isinstance(where, list) else Directory(where)
        made.append(directory)
        directory.register(*record(number))
        return directory

    yield register_node
    for directory in made:
        directory.abandon_after_fork()


def read_earlier_key():
    """Return the key that release 0.2 would use in the current environment."""
    base = directory_path("default", None, os.environ).parents[1]
    return ClusterKey(Config(runtime_dir=base)).value


def break_directory(path):
    path.parent.mkdir(exist_ok=True)
    path.parent.chmod(0o777)


def test_service_with_a_private_tmp_meets_a_login_shell(enter, register):
    service = register(1, enter(tmp="private"))
    read_earlier_key()
    service_key = ClusterKey(Config())
    shell = register(2, enter(session="session"))
    read_earlier_key()

    assert service_key.value == ClusterKey(Config()).value
    assert (record(2),) == service.scan().alive
    assert (record(1),) == shell.scan().alive


@pytest.mark.parametrize("session", [None, "session"])
def test_earlier_release_finds_a_running_node(enter, register, session):
    paths = enter(session=session)
    key = ClusterKey(Config())
    new = register(1, paths)
    old = register(2, directory_path("default", None, os.environ))

    assert key.value == read_earlier_key()
    assert (record(1),) == old.scan().alive
    assert (record(2),) == new.scan().alive


def test_key_of_a_running_earlier_release_is_adopted_for_its_cluster_only(
    enter, register
):
    enter(tmp="other")
    neighbour = ClusterKey(Config(cluster="neighbour"))
    paths = enter()
    old_key = read_earlier_key()
    old = register(1, paths[-1])

    assert neighbour.value != old_key == ClusterKey(Config()).value
    register(2, paths)
    old.unregister()
    enter(tmp="elsewhere", session="session")
    assert old_key == ClusterKey(Config()).value
    assert neighbour.is_current()


def test_running_nodes_keep_their_key_when_another_appears(enter, register):
    paths = enter(tmp="private")
    key = ClusterKey(Config())
    register(1, paths)
    paths = enter()
    read_earlier_key()
    register(2, paths[-1])

    assert key.value == ClusterKey(Config()).value


def test_sibling_is_watched_once_and_its_death_removes_all_its_files(enter, register):
    paths = enter(session="session")
    one, two = register(1, paths), register(2, paths)
    before = list_descriptors()

    assert ((record(2),), ()) == one.scan()
    assert 1 == len(list_descriptors() - before)
    two.abandon_after_fork()  # Releases its locks, as the kernel does at an exit.
    assert ((), (record(2),)) == one.scan()
    assert ((), ()) == one.scan()
    one.unregister()
    assert [] == [file for path in paths for file in path.iterdir()]


def test_unusable_directory_is_skipped_until_it_recovers(enter, register):
    paths = enter()
    break_directory(paths[0])
    key = ClusterKey(Config())
    one, _ = register(1, paths), register(2, paths)

    assert (record(2),) == one.scan().alive
    paths[0].parent.chmod(0o700)
    assert key.value == ClusterKey(Config()).value
    one.scan()
    assert (record(1),) == register(3, paths[0]).scan().alive


def test_error_is_raised_if_no_directory_is_usable(enter, register):
    paths = enter()
    for path in paths:
        break_directory(path)

    with pytest.raises(ConfigError, match=r"shm.*other users can access"):
        register(1, paths)
    with pytest.raises(ConfigError, match=r"shm.*other users can access"):
        Port("redis", Address("127.0.0.1", 1), paths).try_acquire()


@pytest.mark.parametrize("other", ["private tmp", "earlier release"])
def test_gateway_port_is_taken_over_from_any_environment(enter, free_port, other):
    address = Address("127.0.0.1", free_port())
    paths = enter(tmp="private") if other == "private tmp" else enter()[-1:]
    holder, waiter = Port("redis", address, paths), Port("redis", address, enter())

    with holder.try_acquire():
        assert waiter.try_acquire() is None
        assert not waiter.locked
    holder.release()

    with waiter.try_acquire(), socket.create_connection(address):
        waiter.release()
