"""Containers and boots of one machine, with a volume as their `runtime_dir`."""

from functools import partial
from uuid import uuid4

import pytest

from tests.releases import test_containers, test_upgrade
from tests.releases.test_containers import unshare
from tests.releases.test_upgrade import (
    expect_invalidated,
    expect_populated,
    invalidate,
    populate,
)

pytestmark = test_containers.pytestmark
start, previous = test_containers.start, test_upgrade.previous

HURRY = (
    "setattr(meshcache.lifecycle.member, 'UNREACHABLE_TIMEOUT', 1), "
    "setattr(meshcache.engine.cluster.hosts, 'UNSEEN_HOST_TIMEOUT', 1)"
)


@pytest.fixture
def boot(start, tmp_path):
    """Return a function that boots, and returns one that starts a container."""
    (volume := tmp_path / "volume").mkdir()

    def boot_machine(*options):
        boot_id = tmp_path / uuid4().hex
        boot_id.write_text(boot_id.name)
        script = (
            f"mount --bind {boot_id} /proc/sys/kernel/random/boot_id"
            ' && ip link set lo up && exec "$@"'
        )
        wrapper = (
            *unshare("--net", "--pid", "--mount-proc", *options),
            "sh",
            "-c",
            script,
            "sh",
        )
        return partial(start, *wrapper, runtime_dir=str(volume), linger=600)

    return boot_machine


def test_containers_that_cannot_reach_each_other_stay_one_ready_cache(boot):
    run = boot()
    old = run()
    populate(old)
    new, job = run(), run(observer=True)
    new(HURRY), job(HURRY)

    new.expect("node.ready", True, 30)
    new("node.wait_ready(0, 30) and None")
    expect_populated(job)
    old.stop()
    invalidate(job)

    expect_invalidated(new)
    assert new("node.me.store") == job("node.me.store")
    assert ["", ""] == [each.log.read_text() for each in (new, job)]


@pytest.mark.release
def test_a_reboot_to_an_earlier_clock_keeps_the_ttls(boot):
    before = boot("--time", "--boottime=900000", "--monotonic=900000")()
    populate(before), invalidate(before)
    before("cache('ttl').set('key', 1, 500)")
    before.stop()

    after = boot()()

    expect_invalidated(after)
    assert 400 < after("cache('ttl').get_entry('key').ttl") < 500


@pytest.mark.parametrize(
    "order",
    [
        "previous reboot",
        *(
            pytest.param(order, marks=pytest.mark.release)
            for order in (
                "reboot previous",
                "killed reboot",
                "previous",
                "reboot current previous",
            )
        ),
    ],
)
def test_the_previous_release_in_between_revives_nothing(boot, previous, order):
    run = boot()
    first = run()
    populate(first)
    first.stop()
    for step in order.split():
        if step == "reboot":
            run = boot()
        elif step == "current":
            run().stop()
        else:
            invalidate(between := run(release=previous))
            if step == "killed":
                print("__import__('os')._exit(0)", file=between.process.stdin)
            between.stop()

    last = run(max_bytes="100MB")

    for name in ("set", "deleted", "tagged", "cleared"):
        assert "old" not in last(f"read({name!r})")
    if order == "killed reboot":
        last.stop()
        assert "the machine has rebooted" in last.log.read_text()
    else:
        expect_invalidated(last)
