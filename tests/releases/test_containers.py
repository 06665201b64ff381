"""Processes with default settings, in the environments of services and containers."""

import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest

from meshcache import clock
from meshcache.config.runtime_dir import list_directories
from tests.releases.test_upgrade import (
    CHECKOUT,
    PREVIOUS,
    RELEASE_0_1,
    RELEASE_0_4,
    SECRET,
    Application,
    expect_invalidated,
    expect_populated,
    install_cached,
    invalidate,
    populate,
    settle,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes]

READ_ONLY_ROOT = """
for folder in / /tmp /var/tmp; do
    if mountpoint -q $folder; then mount -o remount,bind,ro $folder; fi
done
cd /
"""


def unshare(*options):
    """Return a wrapper that creates namespaces, or skip if that is not permitted."""
    command = "unshare", "--fork", "--kill-child", *options
    if not shutil.which("unshare") or subprocess.call([*command, "true"]):
        pytest.skip("needs root and Linux's namespaces")
    return command


@pytest.fixture
def start(tmp_path, cluster, monkeypatch):
    for name in ("XDG_RUNTIME_DIR", "TMPDIR", "TMP", "TEMP"):
        monkeypatch.delenv(name, raising=False)
    logs = (tmp_path / f"{number}.log" for number in range(10))

    def start_application(*wrapper, release=CHECKOUT, **settings):
        settings = {"cluster": cluster, "linger": 0} | settings
        application = Application(release, next(logs), settings, "yes", wrapper)
        stack.enter_context(application.process)
        stack.callback(application.process.kill)
        return application

    with ExitStack() as stack:
        yield start_application
    for path in list_directories(cluster, None, {}):
        for left in path.parent.glob(f"{path.name}*"):
            shutil.rmtree(left)


def count_stores(application):
    return application("len({member.store for member in node.members()})")


def test_login_shell_and_read_only_container_share_the_store_of_a_service(
    start, tmp_path
):
    container = *unshare("--mount"), "sh", "-ec", READ_ONLY_ROOT + 'exec "$@"', "sh"
    service = start()
    populate(service)
    shell, read_only = start("env", f"XDG_RUNTIME_DIR={tmp_path}"), start(*container)
    settle(service, shell, read_only)

    assert 1 == count_stores(service)
    expect_populated(read_only)
    invalidate(shell)
    expect_invalidated(service)


@pytest.mark.parametrize(
    "first", [pytest.param("previous", marks=pytest.mark.release), "checkout"]
)
def test_previous_release_is_found_in_its_session_directory(
    start, tmp_path, pytestconfig, first
):
    releases = [install_cached(PREVIOUS, pytestconfig), CHECKOUT]
    releases = releases if first == "previous" else releases[::-1]
    session = "env", f"XDG_RUNTIME_DIR={tmp_path}"
    start().stop()  # The host key now exists, and differs from a new session's.
    running = start(*session, release=releases[0])
    populate(running)
    added = start(*session, release=releases[1])
    settle(running, added)

    expect_populated(added)
    invalidate(added)
    expect_invalidated(running)


def test_store_is_shared_only_across_time_namespaces_with_equal_clocks(start, tmp_path):
    host = start(runtime_dir=str(tmp_path))
    populate(host)
    equal = start(*unshare("--time"), runtime_dir=str(tmp_path))
    settle(host, equal)
    assert 1 == count_stores(host)

    ahead = start(*unshare("--time", "--boottime=7200"), runtime_dir=str(tmp_path))
    settle(host, equal, ahead)

    assert 2 == count_stores(host)
    expect_populated(ahead)


@pytest.fixture
def slept():
    """A wrapper that enters a namespace whose clocks differ as they do after sleep."""
    command = *unshare("--time", "--boottime=7200"), "sh", "-c", "echo $$; read _"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, **pipes) as holder:
        yield "nsenter", f"--time=/proc/{int(holder.stdout.readline())}/ns/time"


def test_expiry_clock_counts_the_time_that_the_machine_slept(slept):
    program = "from meshcache import clock; print(clock.monotonic())"

    after = float(subprocess.check_output([*slept, sys.executable, "-c", program]))

    assert 7000 < after - clock.monotonic() <= 7200


@pytest.mark.release
@pytest.mark.parametrize("commit", [RELEASE_0_1, RELEASE_0_4])
def test_migration_keeps_the_ttls_on_a_machine_that_has_slept(
    start, slept, tmp_path, pytestconfig, commit
):
    settings = {"runtime_dir": str(tmp_path), "linger": 600}
    old = start(*slept, release=install_cached(commit, pytestconfig), **settings)
    populate(old)
    old("cache('ttl').set('endless', 1, None)")
    old.stop()

    new = start(*slept, **settings)

    expect_populated(new)
    assert 3000 < new("caches['kept'].get_entry(0).ttl") < 3600
    assert new("cache('ttl').get_entry('endless').ttl") is None


def test_remote_requests_use_the_same_clock_after_sleep(start, slept, tmp_path):
    """Compiled code reads the clock itself when it answers another host."""
    hosts = []
    for name in "ab":
        (tmp_path / name).mkdir()
        seeds = [host("node.me.address") for host in hosts]
        settings = {"runtime_dir": str(tmp_path / name), "secret": SECRET}
        hosts.append(start(*slept, seeds=seeds, **settings))
    settle(*hosts)

    populate(hosts[0])

    for host in hosts:
        expect_populated(host)
        ttls = host("[caches['kept'].get_entry(key).ttl for key in range(60)]")
        assert all(3000 < ttl <= 3600 for ttl in ttls)
