"""The manifests in demos/kubernetes are valid, fit together, and run the demo."""

from __future__ import annotations

import sys
from copy import deepcopy

import pytest

from meshcache.config import Config
from meshcache.transport.ports import worker_ports
from tests.hosts.manifests import Template, find, load_all
from tests.hosts.pods import NAME_SERVER, SECRET, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

FETCH = (
    "import sys, urllib.request as r; [r.urlopen(u, None, 30) for u in sys.argv[1:]]"
)


@pytest.mark.parametrize(
    "version", ["1.30", pytest.param("1.37", marks=pytest.mark.release)]
)
def test_manifests_match_the_kubernetes_schema(version):
    schema = pytest.importorskip("kubernetes_validate")
    for manifest in load_all():
        assert version == schema.validate(manifest, version, strict=True)

    misspelled = deepcopy(find("Deployment"))
    misspelled["spec"]["template"]["spec"]["containers"][0]["readynessProbe"] = {}
    with pytest.raises(schema.ValidationError):
        schema.validate(misspelled, version, strict=True)


def test_ports_and_seeds_match_the_settings(tmp_path):
    (tmp_path / "secret").write_text(SECRET)
    web = Template("Deployment")
    config = Config.load(web.build_environment("10.213.0.1", tmp_path))
    fixed = [config.bind_address.port, config.data_port]
    name, port = config.seeds[0].removeprefix("dns://").split(":")
    service, pairs = find("Service", name)["spec"], worker_ports(fixed[0])

    assert ("None", True) == (service["clusterIP"], service["publishNotReadyAddresses"])
    assert fixed[0] == int(port)
    assert fixed == [each["port"] for each in service["ports"]]
    assert fixed == [web.ports[each["name"]] for each in service["ports"]]
    assert [
        *({"port": each} for each in fixed),
        {"port": pairs[0], "endPort": pairs[-1] + 1},
    ] == find("NetworkPolicy")["spec"]["ingress"][1]["ports"]
    assert config.max_bytes < int(web.shm_size.removesuffix("M")) << 20


@pytest.mark.parametrize("zone", ["eu-west-1a", ""])
def test_a_pod_gets_the_zone_of_its_node_if_it_has_one(tmp_path, zone):
    (tmp_path / "secret").write_text(SECRET)
    variables = Template("Deployment").build_environment("10.213.0.1", tmp_path, zone)

    assert Config.load(variables).zone == zone


def test_only_the_network_policy_selects_the_job():
    web, job = Template("Deployment"), Template("CronJob")
    policy = find("NetworkPolicy")["spec"]
    selectors = [
        m["spec"]["selector"] for m in load_all() if "selector" in m.get("spec", ())
    ]

    assert [(True, False)] * 4 == [(web.matches(s), job.matches(s)) for s in selectors]
    for each in (policy, *policy["ingress"][1]["from"]):
        assert web.matches(each["podSelector"])
        assert job.matches(each["podSelector"])


def test_demo_passes_its_probes_and_the_job_invalidates_every_pod(deployment):
    def read_load_times():
        return {r["loaded_at"] for pod in pods for r in pod.request_each("price/green")}

    pods = [deployment.start_pod(demo=True) for _ in range(2)]
    probes = [*map(deployment.web.get_probe, ("startup", "readiness", "liveness"))]
    for pod in pods:
        wait_until(pod.probe_readiness, "a ready pod")
        address = deployment.network.address(pod.number)
        urls = [f"http://{address}:{port}/{path}" for port, path in probes]
        deployment.run_on(NAME_SERVER, sys.executable, "-c", FETCH, *urls)
    wait_until(lambda: len(read_load_times()) == 1, "one price on all pods")
    before = read_load_times()

    wait_until(lambda: deployment.run_job().returncode == 0, "the job to succeed")
    assert not before & read_load_times()
