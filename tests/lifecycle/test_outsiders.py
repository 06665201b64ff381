"""A process finds the settings of its cluster, or does not act as a member."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing
from hashlib import shake_256
from pathlib import Path

import pytest

import meshcache
from meshcache.config.inheritance import (
    SecretsUnreadable,
    export_settings,
    inherit_settings,
)
from meshcache.host.files import open_locks
from meshcache.host.locks import PROCESSES_AT

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def run(tmp_path):
    environ = {k: v for k, v in os.environ.items() if "MESHCACHE" not in k}
    environ |= {"MESHCACHE_RUNTIME_DIR": str(tmp_path), "MESHCACHE_LINGER": "0"}

    def run_script(code, **variables):
        (tmp_path / "script.py").write_text(code)
        done = subprocess.run(
            [sys.executable, "script.py"],
            cwd=tmp_path,
            env=environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert 0 == done.returncode, done.stderr
        return done

    return run_script


POOL = """
import multiprocessing, subprocess, sys, meshcache

prices = meshcache.Cache("prices")

if __name__ == "__main__":
    meshcache.start(cluster="shop", secret="s" * 32, max_bytes="8MB", seeds=list)
    for method in "spawn", "forkserver":
        prices.set("tea", 1)
        context = multiprocessing.get_context(method)
        (child := context.Process(target=prices.delete, args=["tea"])).start()
        child.join()
        print("tea" in prices)
    code = "import meshcache; print(meshcache.node().config.cluster)"
    sys.stdout.flush()
    subprocess.run([sys.executable, "-c", code])
    meshcache.stop()
    subprocess.run([sys.executable, "-c", code])
"""


def test_a_child_process_uses_the_settings_that_its_parent_gave_in_code(run):
    assert ["False", "False", "shop", "default"] == run(POOL).stdout.split()


SECRETS = {
    "secret": "the secret from the vault",
    "accepted_secrets": ("the secret of last year",),
    "gateway_password": "the password of the gateway",
}


def test_secrets_reach_a_child_but_neither_its_environment_nor_a_file(tmp_path):
    given, environ = SECRETS | {"runtime_dir": str(tmp_path)}, {}

    export_settings(environ, given, meshcache.Config(**given))

    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert [0o600] == [path.stat().st_mode & 0o777 for path in files]
    for text in b"the secret", b"the password", b"the secret".hex().encode():
        assert text not in repr(environ).encode() + files[0].read_bytes()
    assert meshcache.Config(**given) == meshcache.Config(**inherit_settings(environ))


def test_secrets_reach_a_child_if_shared_memory_is_unusable(tmp_path, monkeypatch):
    for name in "_SHARED_MEMORY", "_TMP":
        (tmp_path / name).mkdir()
        monkeypatch.setattr(
            f"meshcache.config.runtime_dir.{name}", str(tmp_path / name)
        )
    (tmp_path / "_SHARED_MEMORY" / f"meshcache-{os.geteuid()}").touch()
    environ = {}

    export_settings(environ, SECRETS, meshcache.Config(**SECRETS))

    assert SECRETS["secret"] == inherit_settings(environ)["secret"]


ENCRYPTED = "_MESHCACHE_ENCRYPTED_SECRETS"


def apply_stream(key, nonce, data):
    """The cipher of release 0.13."""
    stream = shake_256(key + bytes.fromhex(nonce)).digest(len(data))
    return bytes(left ^ right for left, right in zip(data, stream, strict=True))


def export_secrets(folder):
    given, environ = SECRETS | {"runtime_dir": str(folder)}, {}
    export_settings(environ, given, meshcache.Config(**given))
    return environ


@pytest.mark.parametrize("damaged", [b"", b"x"])
def test_a_damaged_key_is_not_used(tmp_path, damaged):
    export_secrets(tmp_path)
    (key,) = tmp_path.rglob("*.key")
    key.write_bytes(damaged)

    environ = export_secrets(tmp_path)

    _, nonce, data = json.loads(environ[ENCRYPTED])
    assert b"secret" not in apply_stream(damaged, nonce, bytes.fromhex(data))
    assert SECRETS["secret"] == inherit_settings(environ)["secret"]


def test_secrets_that_were_changed_on_the_way_are_refused(tmp_path):
    environ = export_secrets(tmp_path)
    path, sealed, data = json.loads(environ[ENCRYPTED])
    environ[ENCRYPTED] = json.dumps([path, sealed[:-2], data])

    with pytest.raises(SecretsUnreadable):
        inherit_settings(environ)


def test_secrets_pass_to_and_from_a_process_with_only_the_stream_cipher(tmp_path):
    environ = export_secrets(tmp_path)
    path, nonce, data = json.loads(environ[ENCRYPTED])
    key = Path(path).read_bytes()

    plain = apply_stream(key, nonce, bytes.fromhex(data))
    nonce = bytes(16).hex()
    data = apply_stream(key, nonce, plain).hex()
    environ[ENCRYPTED] = json.dumps([path, nonce, data])

    assert SECRETS["secret"] == json.loads(plain)["secret"][0]
    assert SECRETS["secret"] == inherit_settings(environ)["secret"]


WORKER = """
import os, pathlib, subprocess, sys, meshcache

meshcache.start(secret="s" * 32)
prices = meshcache.Cache("prices")
(key,) = pathlib.Path().rglob("*.key")
key.unlink()  # A worker that runs as another user cannot read it either.
if not os.fork():
    prices.set("tea", 1)
    code = "import meshcache; meshcache.Cache('prices').delete('tea')"
    subprocess.run([sys.executable, "-c", code])
    print("tea" in prices)
    sys.exit()
os.wait()
"""


def test_a_forked_worker_passes_the_secret_on_without_its_parents_key(run):
    assert "False\n" == run(WORKER).stdout


@pytest.mark.parametrize("key", [None, bytes(32)], ids=["removed", "replaced"])
def test_a_child_that_cannot_read_the_secret_stays_out(run, tmp_path, key):
    given, environ = SECRETS | {"runtime_dir": str(tmp_path)}, {}
    export_settings(environ, given, meshcache.Config(**given))
    (path,) = tmp_path.rglob("*.key")
    path.unlink()
    if key:
        path.write_bytes(key)
    child = f"import meshcache\n{TRY_ALL}"

    loads, error, is_ready = run(child, **environ).stdout.splitlines()

    assert ("1 2", "False") == (loads, is_ready)
    assert "MESHCACHE_SECRET" in error
    assert "1 1\nTrue\n" == run(child, MESHCACHE_SECRET="s" * 32, **environ).stdout


def test_a_variable_that_a_child_was_given_overrides_what_it_inherits():
    given, environ = {"cluster": "shop", "linger": "5s"}, {"MESHCACHE_LINGER": "9"}
    export_settings(environ, given, meshcache.Config(**given))

    assert {"cluster": "shop", "linger": 5} == inherit_settings(environ)
    assert {"cluster": "shop"} == inherit_settings(environ | {"MESHCACHE_LINGER": "1"})
    assert {} == inherit_settings(environ | {"MESHCACHE_CLUSTER": "other"})


def test_a_dotenv_file_that_nobody_has_loaded_is_named(run, tmp_path):
    (tmp_path / ".env").write_text("\ufeffexport MESHCACHE_CLUSTER=shop\r\nA=1\r\n")
    code = "import meshcache; meshcache.Cache('prices').get(1)"

    assert ".env sets MESHCACHE_CLUSTER," in run(code).stderr
    assert "" == run(code, MESHCACHE_CLUSTER="shop").stderr


TRY_ALL = """
prices = meshcache.Cache("prices")
print(prices.get_or_load("tea", lambda: 1), prices.get_or_load("tea", lambda: 2))
try:
    prices.delete("tea")
except meshcache.PeerUnavailable as error:
    print(error)
print(meshcache.node().ready)
"""
DJANGO = """
import django, meshcache
from django.conf import settings
settings.configure(INSTALLED_APPS=["meshcache"], MESHCACHE_SEEDS="127.0.0.1:1")
django.setup()
"""


SITE = "import meshcache; meshcache.start().cache('prices').set('tea', 0)"
JOB = f"import meshcache\n{TRY_ALL}"
SEEDS = "MESHCACHE_SEEDS=127.0.0.1:1\n"


@pytest.mark.parametrize(
    "variables",
    [
        {"MESHCACHE_CLUSTER": "shop"},
        {"MESHCACHE_SECRET": "s" * 32},
        {"MESHCACHE_ARENA_DIR": "arena"},
    ],
    ids=["cluster", "secret", "folder"],
)
def test_a_job_stays_out_if_only_dotenv_leads_to_its_cluster(run, tmp_path, variables):
    (tmp_path / "arena").mkdir()
    lines = [f"{name}='{value}'  # The site's.\n" for name, value in variables.items()]
    (tmp_path / ".env").write_text("".join(lines))
    run(SITE, MESHCACHE_LINGER="600", **variables)

    loads, error, is_ready = run(JOB).stdout.splitlines()

    assert ("1 2", "False") == (loads, is_ready)
    assert "load_dotenv()" in error


def test_a_job_stays_out_if_only_dotenv_has_seeds(run, tmp_path):
    (tmp_path / ".env").write_text(f"MESHCACHE_CLUSTER=shop\n{SEEDS}")

    assert "MESHCACHE_SEEDS" in run(JOB).stdout
    assert "1 1\nTrue\n" == run(JOB, MESHCACHE_CLUSTER="other").stdout


def test_a_job_without_the_seeds_of_dotenv_gets_advice_that_works(run, tmp_path):
    (tmp_path / ".env").write_text(SEEDS)

    error = run(JOB, MESHCACHE_CLUSTER="shop").stdout

    assert "set MESHCACHE_SEEDS to an empty value" in error
    assert "MESHCACHE_CLUSTER" not in error
    assert "1 1\nTrue\n" == run(JOB, MESHCACHE_SEEDS="").stdout


@pytest.mark.parametrize("value", ["  # Only in production.", "#none", "''", '"" # No'])
def test_an_empty_variable_of_dotenv_sets_nothing(run, tmp_path, value):
    (tmp_path / ".env").write_text(f"MESHCACHE_SEEDS={value}\nDEBUG=1\n")

    done = run(JOB)

    assert ("1 1\nTrue\n", "") == (done.stdout, done.stderr)


RESOLVER = """
import socket
from meshcache.lifecycle import outsiders

def resolve(host, *args, real=socket.getaddrinfo, **options):
    if host in {b"web", b"tasks"}:
        raise socket.gaierror(socket.EAI_NONAME, "unknown")
    return real("127.0.0.1", *args, **options)

outsiders.getaddrinfo = resolve
"""


@pytest.mark.parametrize(
    ("seeds", "runs"),
    [("web:7946", True), ("web, tasks # Compose", True), ("web, known:1", False)],
)
def test_seeds_that_only_containers_know_keep_no_job_out(run, tmp_path, seeds, runs):
    (tmp_path / ".env").write_text(f"MESHCACHE_SEEDS={seeds}\n")

    assert runs == run(RESOLVER + JOB).stdout.startswith("1 1")


def test_a_job_joins_a_site_that_has_not_read_dotenv_either(run, tmp_path):
    (tmp_path / ".env").write_text(f"MESHCACHE_CLUSTER=shop\n{SEEDS}")
    run(SITE, MESHCACHE_LINGER="600")

    assert "0 0\nTrue\n" == run(JOB).stdout


def test_seeds_that_only_djangos_settings_have_keep_a_process_out(run):
    pytest.importorskip("django")

    loads, error, is_ready = run(DJANGO + TRY_ALL).stdout.splitlines()

    assert ("1 2", "False") == (loads, is_ready)
    assert "MESHCACHE_SEEDS" in error


@pytest.mark.skipif(os.geteuid() != 0, reason="only root sees other users' stores")
def test_a_job_of_root_stays_out_of_a_cluster_that_another_user_runs(run, tmp_path):
    job, variables = f"import meshcache\n{TRY_ALL}", {"MESHCACHE_CLUSTER": "shop"}
    site = "import meshcache; meshcache.start().cache('prices').set('tea', 0)"
    run(site, MESHCACHE_LINGER="600", **variables)
    (tmp_path / "meshcache-0").rename(tmp_path / "meshcache-1000")

    loads, error, is_ready = run(job, **variables).stdout.splitlines()

    assert ("1 2", "False") == (loads, is_ready)
    assert "meshcache-1000" in error
    assert "1 1\nTrue\n" == run(job, MESHCACHE_CLUSTER="other").stdout


@pytest.mark.skipif(os.geteuid() != 0, reason="only root sees other users' stores")
def test_another_users_script_keeps_no_job_out_of_roots_stopped_site(run, tmp_path):
    variables = {"MESHCACHE_CLUSTER": "shop", "MESHCACHE_LINGER": "600"}
    run("import meshcache; meshcache.Cache('prices').get('tea')", **variables)
    (tmp_path / "meshcache-0").rename(tmp_path / "meshcache-1000")
    run(
        "import meshcache; meshcache.start().cache('prices').set('tea', 0)", **variables
    )

    assert "0 0\nTrue\n" == run(f"import meshcache\n{TRY_ALL}", **variables).stdout


@pytest.mark.skipif(os.geteuid() != 0, reason="only root sees other users' stores")
@pytest.mark.parametrize("is_running", [False, True])
def test_another_users_script_keeps_roots_out_only_while_it_runs(
    run, tmp_path, is_running
):
    variables = {"MESHCACHE_CLUSTER": "shop", "MESHCACHE_LINGER": "600"}
    ours, theirs = tmp_path / "meshcache-0", tmp_path / "meshcache-1000"
    run("import meshcache; meshcache.Cache('prices').set('tea', 0)", **variables)
    shutil.copytree(ours, theirs)
    (store,) = (path.parent for path in theirs.rglob("locks"))

    with closing(open_locks(store)) as locks:
        if is_running:
            assert locks.try_lock(PROCESSES_AT)
        loads, *_ = run(f"import meshcache\n{TRY_ALL}", **variables).stdout.splitlines()

    assert ("1 2" if is_running else "0 0") == loads


@pytest.fixture
def public_dir():
    if os.geteuid():
        pytest.skip("only root can become another user")
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o1777)
        yield name


FORKS = """
import os, sys, meshcache

prices = meshcache.Cache("prices")

def fork(user, work):
    if not (pid := os.fork()):
        os.setuid(user)
        work()
        sys.exit()
    return pid

def delete():
    try:
        print(prices.delete("tea"), flush=True)
    except meshcache.PeerUnavailable as error:
        print(error, flush=True)
"""
TWO_USERS = f"""{FORKS}
os.chdir(os.environ["FOLDER"])
reader, writer = os.pipe()

def serve():
    os.umask(0o077)
    meshcache.start()
    prices.set("tea", 1)
    os.write(writer, b".")
    signal.pause()

import signal
site = fork(65534, serve)
os.read(reader, 1)
os.waitpid(fork(65533, delete), 0)
os.kill(site, signal.SIGKILL)
os.waitpid(site, 0)
os.waitpid(fork(65533, delete), 0)
"""


@pytest.mark.parametrize(
    ("cluster", "file", "is_kept_out"),
    [("shop", "notes", True), ("", "manage.py", True), ("", "notes", False)],
    ids=["named", "one project", "strangers"],
)
def test_a_job_stays_out_while_another_ordinary_user_serves_its_cluster(
    run, public_dir, cluster, file, is_kept_out
):
    Path(public_dir, file).touch()
    variables = {"MESHCACHE_RUNTIME_DIR": public_dir, "MESHCACHE_CLUSTER": cluster}

    beside, after = run(TWO_USERS, FOLDER=public_dir, **variables).stdout.splitlines()

    assert is_kept_out == ("belongs to user 65534" in beside)
    assert "False" == after


def test_a_job_stays_out_of_another_users_private_runtime_directory(run, public_dir):
    os.chown(public_dir, 65534, -1)
    Path(public_dir).chmod(0o700)
    code = f"{FORKS}\nos.waitpid(fork(65533, delete), 0)"

    error = run(code, MESHCACHE_RUNTIME_DIR=public_dir).stdout

    assert "user 65534" in error
    assert "another MESHCACHE_RUNTIME_DIR" in error


@pytest.mark.parametrize("mode", [0o1733, 0o711], ids=oct)
def test_a_job_runs_in_a_runtime_directory_that_it_cannot_list(run, public_dir, mode):
    if mode == 0o711:
        Path(public_dir, "meshcache-65533").mkdir(0o700)
        os.chown(Path(public_dir, "meshcache-65533"), 65533, -1)
    Path(public_dir).chmod(mode)
    code = f"{FORKS}\nos.waitpid(fork(65533, delete), 0)"

    assert "False\n" == run(code, MESHCACHE_RUNTIME_DIR=public_dir).stdout


def test_a_sign_goes_with_the_last_node_that_serves(tmp_path):
    settings = {"cluster": "shop", "runtime_dir": str(tmp_path), "linger": 0}
    with meshcache.Node(**settings):
        meshcache.Node(**settings).start().stop()
        (sign,) = tmp_path.glob("meshcache.running.*")

    assert "shop" not in sign.name
    assert not sign.exists()


MASTER = f"""{FORKS}
def serve():
    meshcache.start()
    prices.set("tea", 1)

meshcache.start()
delete()
os.waitpid(fork(int(os.environ["WORKERS"]), serve), 0)
"""


PRELOAD = f"""{FORKS}
names = meshcache.Cache("names")

def serve():
    meshcache.start()
    print(prices.get("tea"), names.get("tea"))
    prices.set("tea", 1, tags="teas")
    names.set("tea", "green")

meshcache.start()
exec(os.environ["AT_IMPORT"])
os.waitpid(fork(int(os.environ.get("WORKERS", 65534)), serve), 0)
"""


@pytest.mark.parametrize(
    "write",
    [
        "prices.set('tea', 2)",
        "prices.delete_many(['tea'])",
        "import asyncio; asyncio.run(prices.adelete('tea'))",
        "prices.clear()",
        "prices.invalidate_tags('teas')",
    ],
)
def test_workers_do_not_serve_what_their_root_master_has_changed(
    run, public_dir, write
):
    variables = {"MESHCACHE_RUNTIME_DIR": public_dir, "MESHCACHE_LINGER": "600"}
    run(PRELOAD, AT_IMPORT=write, **variables)

    assert "None green\n" == run(PRELOAD, AT_IMPORT=write, **variables).stdout
    assert "1 green\n" == run(PRELOAD, AT_IMPORT="prices.get(1)", **variables).stdout


def test_a_master_starts_once_its_workers_stay_root(run, public_dir):
    variables = {"MESHCACHE_RUNTIME_DIR": public_dir, "MESHCACHE_LINGER": "600"}
    variables["AT_IMPORT"] = "prices.set('tea', 2)"
    run(PRELOAD, **variables)

    assert "2 None\n" == run(PRELOAD, WORKERS="0", **variables).stdout


BESIDE = f"""{FORKS}
import signal, subprocess
reader, writer = os.pipe()
gate, opener = os.pipe()

def serve():
    meshcache.start()
    os.write(writer, b".")
    signal.pause()

if sys.argv[1:]:
    sys.exit(delete())
if not (is_master := os.environ["IS_MASTER"]):
    worker = fork(65534, lambda: (os.read(gate, 1), serve()))
meshcache.start()
if is_master:
    delete()
    worker = fork(65534, serve)
os.write(opener, b".")
os.read(reader, 1)
delete()
subprocess.run([sys.executable, __file__, "job"])
os.kill(worker, signal.SIGKILL)
os.waitpid(worker, 0)
"""


def test_a_write_of_root_raises_while_workers_use_their_store(run, public_dir):
    variables = {"MESHCACHE_RUNTIME_DIR": public_dir, "MESHCACHE_LINGER": "600"}
    run(MASTER, WORKERS="65534", **variables)

    before, master, job = run(BESIDE, IS_MASTER="1", **variables).stdout.splitlines()

    assert "False" == before
    assert "where workers have dropped root" in master
    assert "where workers have dropped root" in job
    assert "another MESHCACHE_CLUSTER" in job


def test_a_former_user_of_the_workers_keeps_root_from_no_write(run, public_dir):
    variables = {"MESHCACHE_RUNTIME_DIR": public_dir, "MESHCACHE_LINGER": "600"}
    run(MASTER, WORKERS="65534", **variables)

    assert "False\nFalse\n" == run(BESIDE, IS_MASTER="", **variables).stdout


def test_a_master_whose_workers_stay_root_ignores_another_users_trial(run, public_dir):
    variables = {"MESHCACHE_RUNTIME_DIR": public_dir, "MESHCACHE_LINGER": "600"}
    run(MASTER, WORKERS="0", **variables)
    run(f"{FORKS}\nos.waitpid(fork(65534, meshcache.start), 0)", **variables)

    assert "True\n" == run(MASTER, WORKERS="0", **variables).stdout


@pytest.mark.parametrize("timeout", [0, 0.2])
def test_a_wait_for_a_node_that_is_kept_out_times_out_with_the_reason(timeout):
    node = meshcache.Node()
    node.exclude("its seeds are missing")

    with pytest.raises(meshcache.NotReady, match="its seeds are missing"):
        node.wait_ready(timeout=timeout)
    node.stop()
    with pytest.raises(meshcache.NodeClosed):
        node.wait_ready(timeout=timeout)
