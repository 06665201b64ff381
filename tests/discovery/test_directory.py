"""The same-host directory, with its real locks; the owners live in this process.

A lock belongs to the open file, so two directories here are as apart as two processes.
`die` drops a lock as the kernel does when it ends a process.
"""

import errno
import json
import os
import resource
import socket
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.discovery import directory as module
from meshcache.discovery.directory import Directory, NodeRecord
from meshcache.errors import ConfigError


def record(n):
    return NodeRecord(bytes([n]) * 16, 1_000 + n, f"127.0.0.1:{7000 + n}", 100 + n)


def die(directory):
    directory._close_file()


@pytest.fixture
def place(tmp_path):
    return tmp_path / "meshcache-1" / "default"


@pytest.fixture
def make(place):
    """Return directories of nodes 1, 2, ...; None is one that is not registered."""
    made = []

    def one(n=None, path=place):
        directory = Directory(path)
        made.append(directory)
        if n is not None:
            directory.register(*record(n))
        return directory

    yield one
    for directory in made:
        directory.abandon_after_fork()


@pytest.fixture
def files(place):
    return lambda: sorted(path.name for path in place.iterdir())


def list_descriptors():
    """Return each with its inode. Those that earlier tests left can close any time."""
    found = set()
    for path in [*Path("/dev/fd").iterdir()]:
        with suppress(OSError):
            found.add((path.name, os.fstat(int(path.name)).st_ino))
    return found


def test_scan_lists_siblings_but_not_the_node_itself(make):
    one, two, three = make(1), make(2), make(3)

    assert {record(2), record(3)} == set(one.scan().alive)
    assert {record(1), record(3)} == set(two.records())
    assert {record(1), record(2)} == set(three.records())


def test_unregistered_node_sees_siblings_and_stays_invisible(make):
    one, observer = make(1), make()

    assert (record(1),) == observer.scan().alive
    assert () == one.scan().alive


def test_invalid_address_is_rejected_before_writing(make, place):
    with pytest.raises(ValueError, match="port is missing"):
        make().register(bytes(16), 1, "127.0.0.1", 1)

    assert not place.exists()


def test_node_file_is_private_and_holds_the_record(make, place):
    make(1)

    (path,) = place.iterdir()
    assert f"{'01' * 16}.node" == path.name
    assert 0o600 == path.stat().st_mode & 0o777
    assert {
        "node_id": "01" * 16,
        "epoch": 1001,
        "address": "127.0.0.1:7001",
        "pid": 101,
        "store": 0,
    } == json.loads(path.read_text())


def test_released_lock_is_reported_as_a_death_once(make, files):
    one, two = make(1), make(2)
    one.scan()
    die(two)

    assert ((), (record(2),)) == one.scan()
    assert ((), ()) == one.scan()
    assert [f"{'01' * 16}.node"] == files()


def test_every_sibling_detects_a_death(make):
    one, two, three = make(1), make(2), make(3)
    one.scan()
    two.scan()
    die(three)

    assert (record(3),) == one.scan().died
    assert (record(3),) == two.scan().died


def test_concurrent_scan_does_not_hide_a_death(make, place):
    one, two = make(1), make(2)
    one.scan()
    die(two)
    looking = os.open(place / f"{'02' * 16}.node", os.O_RDWR)
    assert module._lock(looking, module.fcntl.LOCK_SH)

    assert (record(2),) == one.scan().died
    os.close(looking)


def test_death_seen_by_records_is_reported_by_the_next_scan(make):
    one, two = make(1), make(2)
    one.scan()
    die(two)

    assert [] == one.records()
    assert (record(2),) == one.scan().died


def test_graceful_leave_is_not_reported_as_a_death(make, files):
    one, two = make(1), make(2)
    one.scan()
    two.unregister()
    two.unregister()

    assert ((), ()) == one.scan()
    assert [f"{'01' * 16}.node"] == files()


def test_unregister_removes_the_files_of_killed_siblings(make, files):
    one, two, three = make(1), make(2), make(3)
    one.scan()
    unseen = make(4)
    for killed in (two, unseen):
        die(killed)

    one.unregister()
    assert [f"{bytes([3]).hex() * 16}.node"] == files()
    three.unregister()
    assert [] == files()


def test_node_that_starts_and_dies_between_scans_is_reported_once(make, files):
    one = make(1)
    one.scan()
    die(make(2))
    alive, died = one.scan()

    assert ((), [bytes([2]) * 16]) == (alive, [record.node_id for record in died])
    assert [f"{'01' * 16}.node"] == files()
    assert ((), ()) == one.scan()


def test_node_can_register_again_after_leaving(make):
    one, two = make(1), make(2)
    two.unregister()
    two.register(*record(3))

    assert (record(3),) == one.scan().alive


def test_forked_child_leaves_the_parent_registered(make):
    one, two = make(1), make(2)
    one.scan()
    # What a fork copies: the same open file under another number.
    child = Directory(one.path)
    child._fd, child._inode, child._own = os.dup(one._fd), one._inode, one._own

    child.abandon_after_fork()

    assert (record(1),) == two.scan().alive
    child.register(*record(3))
    assert {record(1), record(3)} == set(two.scan().alive)
    child.unregister()


def test_forked_child_does_not_keep_a_dead_parent_alive(make):
    one, two = make(1), make(2)
    two.scan()
    child = Directory(one.path)
    child._fd = os.dup(one._fd)
    die(one)

    assert () == two.scan().died
    child.abandon_after_fork()
    assert (record(1),) == two.scan().died


def test_no_descriptor_is_leaked(make):
    before = list_descriptors()
    one, two, three = make(1), make(2), make(3)
    for directory in (one, two, three):
        directory.scan()
    die(three)
    one.scan()
    one.unregister()
    two.abandon_after_fork()
    three.abandon_after_fork()

    assert before >= list_descriptors()


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"[]",
        b"null",
        b"\xff",
        b"[" * 4000,
        b'{"node_id": "zz"}',
        b'{"node_id": "01", "epoch": 1, "address": "127.0.0.1:1", "pid": 1}',
        json.dumps(record(9)._asdict() | {"node_id": "09" * 16, "pid": -1}).encode(),
        json.dumps(record(9)._asdict() | {"node_id": "09" * 16, "epoch": "1"}).encode(),
        json.dumps(
            record(9)._asdict() | {"node_id": "09" * 16, "address": "?"}
        ).encode(),
        json.dumps(record(9)._asdict() | {"node_id": "09" * 16, "address": 7}).encode(),
    ],
)
def test_invalid_file_is_removed_only_when_unlocked(make, place, files, content):
    one = make(1)
    (place / "torn.node").write_bytes(content)
    held = os.open(place / "torn.node", os.O_RDWR)
    module.fcntl.flock(held, module.fcntl.LOCK_EX)

    assert ((), ()) == one.scan()
    assert "torn.node" in files()
    os.close(held)
    assert ((), ()) == one.scan()
    assert "torn.node" not in files()


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_to_none(content):
    assert module._decode(content) is None


@given(
    st.binary(min_size=16, max_size=16), st.integers(0, 2**64 - 1), st.integers(0, 99)
)
def test_record_survives_encoding(node_id, epoch, pid):
    written = NodeRecord(node_id, epoch, "[::1]:7946", pid)

    assert written == module._decode(module._encode(written))


def test_foreign_files_are_ignored_and_kept(make, place, tmp_path, monkeypatch):
    one = make(1)
    target = tmp_path / "target"
    target.write_text("precious")
    (place / "note.txt").write_text("")
    (place / "link.node").symlink_to(target)
    (place / "dangling.node").symlink_to(tmp_path / "gone")
    (place / "folder.node").mkdir()
    os.mkfifo(place / "pipe.node")
    os.mkfifo(place / "pipe.tmp")
    with socket.socket(socket.AF_UNIX) as listener:
        monkeypatch.chdir(place)  # the path of a socket is at most 107 bytes
        listener.bind("socket.node")
        before = list_descriptors()

        assert ((), ()) == one.scan()

        assert before >= list_descriptors()
    assert "precious" == target.read_text()
    assert 8 == len(list(place.iterdir()))


def test_symlink_to_another_cluster_is_not_followed(make, place, tmp_path):
    one = make(1)
    make(2, path=tmp_path / "meshcache-1" / "other")
    name = f"{'02' * 16}.node"
    (place / name).symlink_to(tmp_path / "meshcache-1" / "other" / name)

    assert () == one.scan().alive


def test_orphaned_temporary_file_is_removed(make, place, files):
    one = make(1)
    held = os.open(place / "02.node.7-0.tmp", os.O_RDWR | os.O_CREAT)
    module.fcntl.flock(held, module.fcntl.LOCK_EX)

    one.scan()
    assert "02.node.7-0.tmp" in files()
    os.close(held)
    one.scan()
    assert "02.node.7-0.tmp" not in files()


def temporary(place, n, attempt):
    return place / f"{bytes([n] * 16).hex()}.node.{os.getpid()}-{attempt}.tmp"


def test_register_retries_when_a_temporary_name_is_taken(make, place):
    one = make(1)
    temporary(place, 2, 0).write_text("")

    make(2)

    assert (record(2),) == one.scan().alive


def test_register_fails_after_the_last_attempt(make, place):
    make(1)
    taken = [temporary(place, 2, n) for n in range(module.REGISTER_ATTEMPTS)]
    for path in taken:
        path.write_text("")
    before = list_descriptors()

    with pytest.raises(BlockingIOError, match="another process locks"):
        make(2)

    assert before >= list_descriptors()


@pytest.mark.parametrize("swept_when", ["before the lock", "after the lock"])
def test_register_survives_a_concurrent_cleanup(
    make, place, files, monkeypatch, swept_when
):
    sweeper = make(1)
    lock = module._lock
    turns = []

    def lock_with_a_sweep_beside_it(fd, kind):
        if kind == module.fcntl.LOCK_EX and not turns:
            turns.append(fd)
            if swept_when == "after the lock":
                locked = lock(fd, kind)
                sweeper.records()
                return locked
            sweeper.records()
        return lock(fd, kind)

    monkeypatch.setattr(module, "_lock", lock_with_a_sweep_beside_it)
    make(2)

    assert turns
    assert [f"{'01' * 16}.node", f"{'02' * 16}.node"] == files()
    assert ((record(2),), ()) == sweeper.scan()


def test_register_survives_a_cleanup_that_holds_the_lock(make, place, monkeypatch):
    observer = make()
    lock = module._lock
    sweeps = []

    def lock_that_a_sweep_was_first_to_take(fd, kind):
        if kind == module.fcntl.LOCK_EX and not sweeps:
            sweeps.append(os.open(temporary(place, 2, 0), os.O_RDWR))
            assert lock(sweeps[0], module.fcntl.LOCK_SH)
        return lock(fd, kind)

    monkeypatch.setattr(module, "_lock", lock_that_a_sweep_was_first_to_take)
    make(2)
    os.close(sweeps[0])

    assert ((record(2),), ()) == observer.scan()


def test_failed_write_leaves_no_file_or_descriptor(place, make):
    directory = make()
    before = list_descriptors()
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        with pytest.raises(OSError, match="File too large"):
            directory.register(*record(1))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))

    assert [] == list(place.iterdir())
    assert before >= list_descriptors()
    directory.register(*record(1))


def test_failed_rename_leaves_no_file_or_descriptor(place, make, files):
    make(2)
    (place / f"{'01' * 16}.node").mkdir()
    before = list_descriptors()

    with pytest.raises(OSError, match="Is a directory"):
        make(1)

    assert [f"{'01' * 16}.node", f"{'02' * 16}.node"] == files()
    assert before >= list_descriptors()


@pytest.mark.parametrize("directory_too", [False, True])
def test_removed_file_or_directory_is_restored(make, place, directory_too):
    one, two = make(1), make(2)
    one.scan()
    for path in place.iterdir():
        path.unlink()
    if directory_too:
        place.rmdir()

    for directory in (two, one, two, one):
        directory.scan()

    assert (record(1),) == two.scan().alive
    assert ((record(2),), ()) == one.scan()


def test_failed_restore_is_retried(make, place):
    one, two = make(1), make(2)
    path = place / f"{'02' * 16}.node"
    path.unlink()
    path.mkdir()
    with pytest.raises(OSError, match="Is a directory"):
        two.scan()
    path.rmdir()

    two.scan()

    assert (record(2),) == one.scan().alive


def test_directory_open_to_other_users_is_refused(make, place):
    one = make(1)
    place.chmod(0o755)

    with pytest.raises(ConfigError, match="other users can access"):
        one.scan()
    with pytest.raises(ConfigError, match="other users can access"):
        make().register(*record(2))


def test_scan_examines_a_bounded_number_of_files(make, place, monkeypatch):
    monkeypatch.setattr(module, "FILES_MAX", 3)
    one = make(1)
    for n in range(2, 8):
        make(n)

    for _ in range(5):
        one.scan()

    assert 0 < len(one.scan().alive) <= 3


def test_descriptor_exhaustion_is_not_reported_as_a_death(make, place):
    one = make(1)
    make(2)
    make(3)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    spare = os.open(place, os.O_RDONLY)
    os.close(spare)
    # One number is left: enough to list the directory and for one of two siblings.
    resource.setrlimit(resource.RLIMIT_NOFILE, (spare + 1, hard))
    try:
        with pytest.raises(OSError, match=os.strerror(errno.EMFILE)):
            one.scan()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    assert ({record(2), record(3)}, ()) == (set(one.records()), one.scan().died)


def test_directory_is_disabled_without_flock(place):
    directory = Directory(place, supported=False)

    directory.register(*record(1))

    assert "no flock" in directory.reason
    assert ((), ()) == directory.scan()
    assert [] == directory.records()
    assert not place.exists()
    directory.unregister()
    directory.abandon_after_fork()
