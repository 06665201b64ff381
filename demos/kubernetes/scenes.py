"""Operate the demo on a real cluster, and check what its customers see.

    python demos/kubernetes/scenes.py --context NAME [--image IMAGE] [SCENE ...]

It needs only kubectl, never uses the current context, and works in a new namespace that
it deletes afterwards. It exits with status 1 if a scene fails.
"""

from __future__ import annotations

import argparse
import json
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

MANIFESTS = Path(__file__).with_name("manifests")
IMAGE = "meshcache-shop:1"
WEB = "--selector=component=web"
TIMEOUT = 300
PODS = 3


class SceneFailed(Exception):
    """The customers saw something wrong."""


def expect(what: str, found: object, right: object) -> None:
    """Print a finding, and fail the scene unless it is right."""
    sys.stdout.write(f"  {what}: {found}\n")
    if found != right:
        raise SceneFailed(f"{what}: expected {right}")


class Shop:
    """The demo in its own namespace, and a pod from which customers visit it."""

    def __init__(self, context: str) -> None:
        self.namespace = f"meshcache-scenes-{secrets.token_hex(3)}"
        self._kubectl = "kubectl", "--context", context, "--namespace", self.namespace
        self._visitor = "exec", "--stdin", "visitor", "--", "python", "visitor.py"

    def kubectl(self, *arguments: str, text: str = "") -> str:
        """Run kubectl with *text* as its input, and return its output."""
        command = *self._kubectl, *arguments
        return subprocess.check_output(command, input=text, text=True, timeout=TIMEOUT)

    def install(self, image: str) -> None:
        """Apply the manifests, and start the visitor's pod."""
        secret = f"--from-literal=secret={secrets.token_hex(32)}"
        self.kubectl("create", "secret", "generic", "shop-cache", secret)
        for manifest in sorted(MANIFESTS.glob("*.yaml")):
            text = manifest.read_text().replace(IMAGE, image)
            self.kubectl("apply", "--filename=-", text=text)
        self.kubectl(
            "patch", "cronjob/shop-invalidate-prices", '-p={"spec":{"suspend":true}}'
        )
        self.await_pods(PODS)
        self.kubectl("run", "visitor", f"--image={image}", "--", "sleep", "infinity")
        self.kubectl("wait", "--for=condition=Ready", "pod/visitor", "--timeout=120s")

    def list_pods(self) -> list[Any]:
        """Return the web pods, including those that are stopping."""
        return list(json.loads(self.kubectl("get", "pods", WEB, "-o=json"))["items"])

    def await_pods(self, count: int, restarts: int = 0) -> list[Any]:
        """Wait until exactly *count* pods exist, all ready; return them."""

        def is_ready(pod: Any) -> bool:
            (status,) = pod["status"].get("containerStatuses", [{}])
            is_staying = "deletionTimestamp" not in pod["metadata"]
            return (
                is_staying
                and status.get("ready")
                and status["restartCount"] >= restarts
            )

        end = time.monotonic() + TIMEOUT
        while len(pods := self.list_pods()) != count or not all(map(is_ready, pods)):
            if time.monotonic() > end:
                raise SceneFailed(
                    f"not {count} ready pods:\n{self.kubectl('get', 'pods')}"
                )
            time.sleep(1)
        return pods

    def scale(self, count: int) -> list[Any]:
        """Change the number of pods, and wait for them."""
        self.kubectl("scale", "deployment/shop", f"--replicas={count}")
        return self.await_pods(count)

    def visit(self, *task: str) -> Any:
        """Run a function of visitor.py, and return its result."""
        return json.loads(self.kubectl(*self._visitor, *task))

    @contextmanager
    def customers(self, *tolerated: str) -> Iterator[None]:
        """Have customers browse during the block; check their reads and their carts."""
        self.visit("fill_carts")
        command = *self._kubectl, *self._visitor, "browse"
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, **pipes) as browsing:
            time.sleep(3)
            yield
            time.sleep(3)
            seen = json.loads(browsing.communicate(b"stop\n", TIMEOUT)[0])
        sys.stdout.write(f"  reads and failed requests: {seen}\n")
        expect("outcomes", sorted(seen.keys() - set(tolerated)), ["right"])
        expect("carts lost", self.visit("count_lost_carts"), 0)


def rollout(shop: Shop) -> None:
    """Replace every pod."""
    with shop.customers():
        shop.kubectl("rollout", "restart", "deployment/shop")
        shop.kubectl("rollout", "status", "deployment/shop")
        shop.await_pods(PODS)


def reload(shop: Shop) -> None:
    """Reload the workers of all pods."""
    with shop.customers():
        for pod in shop.list_pods():
            shop.kubectl(
                "exec", pod["metadata"]["name"], "--", "sh", "-c", "kill -HUP 1"
            )
        time.sleep(10)


def scale(shop: Shop) -> None:
    """Go down to one pod, up to four, and back."""
    with shop.customers():
        for count in 1, 4, PODS:
            shop.scale(count)


def delete(shop: Shop) -> None:
    """Delete a pod without a grace period. Requests that it was serving may fail."""
    with shop.customers("failed"):
        name = shop.list_pods()[0]["metadata"]["name"]
        shop.kubectl("delete", "pod", name, "--grace-period=0", "--force")
        shop.await_pods(PODS)


def job(shop: Shop) -> None:
    """Run the CronJob, which invalidates the prices."""
    price, name = shop.visit("read_load_time"), f"job-{secrets.token_hex(3)}"
    with shop.customers():
        expect("price cached", shop.visit("read_load_time") == price, right=True)
        shop.kubectl("create", "job", name, "--from=cronjob/shop-invalidate-prices")
        shop.kubectl(
            "wait", "--for=condition=complete", f"job/{name}", "--timeout=120s"
        )
    expect("price loaded again", shop.visit("read_load_time") != price, right=True)


def cold_start(shop: Shop) -> None:
    """Start all pods from none, just after a lookup that found no such name."""
    shop.scale(0)
    time.sleep(31)  # Until the name server has forgotten the old pods.
    shop.visit("look_up_too_early")
    addresses = [pod["status"]["podIP"] for pod in shop.scale(PODS)]
    expect("reads that differ", shop.visit("count_disagreements", *addresses), 0)


def memory(shop: Shop) -> None:
    """Overfill a pod with too low a memory limit, before and after a restart."""
    shop.scale(0)
    limit = {"memory": "256Mi"}
    container = {
        "name": "shop",
        "env": [{"name": "MESHCACHE_MAX_BYTES", "value": "256MB"}],
        "resources": {"requests": limit, "limits": limit},
    }
    volume = {"name": "shm", "emptyDir": {"sizeLimit": "320Mi"}}
    spec = {"template": {"spec": {"containers": [container], "volumes": [volume]}}}
    shop.kubectl("patch", "deployment/shop", f"--patch={json.dumps({'spec': spec})}")
    shop.scale(1)
    shop.visit("overfill")
    shop.kubectl("exec", "deployment/shop", "--", "sh", "-c", "kill 1")
    shop.await_pods(1, restarts=1)
    time.sleep(3)  # Until the Service routes to it again.
    shop.visit("overfill")
    (status,) = shop.await_pods(1)[0]["status"]["containerStatuses"]
    expect("container restarts", status["restartCount"], 1)
    expect(
        "workers killed", shop.kubectl("logs", "deployment/shop").count("SIGKILL"), 0
    )


SCENES: dict[str, Callable[[Shop], None]] = {
    scene.__name__: scene
    for scene in (rollout, reload, scale, delete, job, cold_start, memory)
}


def main() -> int:
    """Run the chosen scenes, in their own order; return the exit status."""
    parser = argparse.ArgumentParser(description="Check the demo on a real cluster.")
    parser.add_argument("--context", required=True, help="the kubectl context to use")
    parser.add_argument("--image", default=IMAGE, help="the demo's image")
    parser.add_argument("scenes", nargs="*", help=f"any of: {', '.join(SCENES)}")
    options = parser.parse_args()
    if not options.context:
        parser.error("--context is empty")
    if unknown := set(options.scenes) - SCENES.keys():
        parser.error(f"no such scene: {', '.join(sorted(unknown))}")
    shop, failures = Shop(options.context), 0
    shop.kubectl("create", "namespace", shop.namespace)
    try:
        shop.install(options.image)
        for name in (name for name in SCENES if name in (options.scenes or SCENES)):
            began, outcome = time.monotonic(), "passed"
            sys.stdout.write(f"{name}: {SCENES[name].__doc__}\n")
            try:
                SCENES[name](shop)
            except (SceneFailed, subprocess.SubprocessError) as error:
                failures, outcome = failures + 1, f"FAILED ({error})"
            sys.stdout.write(f"  {outcome} after {time.monotonic() - began:.0f} s\n")
            sys.stdout.flush()
    finally:
        shop.kubectl("delete", "namespace", shop.namespace, "--wait=false")
    return min(failures, 1)


if __name__ == "__main__":
    sys.exit(main())
