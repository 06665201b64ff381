"""Client libraries return the same from two hosts as from the real servers.

The Python libraries are in the `dev` extra. For the Node libraries, install
`libraries/package.json` with `npm install` in any directory, and set `NODE_PATH` to its
`node_modules`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600)]

LIBRARIES = Path(__file__).with_name("libraries")


@pytest.fixture
def compare(hosts, port_of, real_redis, real_memcached, wire):
    def run(program, script, ports, options):
        wire(ports[0]).call("FLUSHALL")
        wire(ports[2]).ask(b"flush_all\r\n", b"OK\r\n")
        command = [program, LIBRARIES / script, *map(str, ports), *options]
        return json.loads(subprocess.check_output(command, timeout=280))

    def compare_results(program, script, *options):
        ports = [port_of(n, which) for which in ("redis", "memcached") for n in hosts]
        expected = run(
            program, script, 2 * [real_redis] + 2 * [real_memcached], options
        )
        assert all(expected.values())
        assert expected == run(program, script, ports, options)
        # Some libraries hide errors.
        assert [0, 0] == [node.stats()["gateways"]["unsupported"] for node in hosts]

    return compare_results


@pytest.mark.release
@pytest.mark.parametrize("parser", ["python", "hiredis"])
def test_python_libraries(compare, parser):
    compare(sys.executable, "scenarios.py", parser)


@pytest.mark.release
@pytest.mark.skipif("NODE_PATH" not in os.environ, reason="needs NODE_PATH")
def test_node_libraries(compare):
    compare("node", "scenarios.js")


def test_redis_py_as_client_of_a_cluster(hosts, port_of, until):
    cluster = pytest.importorskip("redis.cluster")
    client = cluster.RedisCluster(host="127.0.0.1", port=port_of(hosts[0]))
    with client:
        until(lambda: client.nodes_manager.initialize() or len(client.get_nodes()) == 2)
        client.flushdb(target_nodes=client.ALL_NODES)
        for number in range(50):
            assert client.set(f"k{number}", number)
        assert {str(n).encode() for n in range(50)} == {
            client.get(f"k{number}") for number in range(50)
        }
        assert 50 == client.dbsize(target_nodes=client.PRIMARIES)


def test_redis_py_as_client_of_a_cluster_with_protocol_3(hosts, port_of):
    cluster = pytest.importorskip("redis.cluster")

    with cluster.RedisCluster("127.0.0.1", port_of(hosts[0]), protocol=3) as client:
        client.set("key", "value")

        assert b"value" == client.get("key")


@pytest.mark.slow
def test_scan_returns_each_key_once_with_backups(make_node, tmp_path, until):
    redis = pytest.importorskip("redis")
    settings = {"secret": "a secret for two", "directory": False, "replicas": 1}
    first = make_node(seeds="127.0.0.1:1", redis=0, **settings)
    (folder := tmp_path / "second").mkdir()
    second = make_node(seeds=first.me.address, runtime_dir=folder, **settings)
    keys = [b"%03d" % number for number in range(200)]
    with redis.from_url(first.redis_url) as client:
        until(
            lambda: len(first.members()) == 2 and first.settled and second.settled, 30
        )
        client.mset(dict.fromkeys(keys, 1))
        until(
            lambda: min(n.stats()["store"]["entries"] for n in (first, second)) >= 200
        )

        assert keys == sorted(client.scan_iter())
