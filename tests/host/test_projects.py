"""Two applications never share a cache by accident, and tests stay apart from both."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import meshcache
from meshcache import ConfigError
from meshcache.host import projects

CODE = """
import meshcache
cache = meshcache.Cache("users", node=NODE)

@cache.memoize(identity=IDENTITY)
def load(key):
    return key
"""


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Return a function that runs an application's module on one lingering store."""
    nodes = []

    def start(folder, *, at_terminal=False, identity="auto", database="", **settings):
        monkeypatch.setattr(projects, "_is_at_terminal", lambda: at_terminal)
        monkeypatch.setattr(projects, "_registered", set())
        url = database if "=" in database else f"postgres://db/{database}"
        monkeypatch.setenv("DATABASE_URL", url)
        monkeypatch.delitem(sys.modules, "django.conf", raising=False)
        (root := tmp_path / folder).mkdir(parents=True, exist_ok=True)
        (root / "pyproject.toml").touch()
        nodes.append(meshcache.Node(runtime_dir=tmp_path, linger=600, **settings))
        names = {"__name__": "app", "__file__": str(root / "app.py")}
        names |= {"NODE": nodes[-1], "IDENTITY": identity}
        exec(compile(CODE, names["__file__"], "exec"), names)
        return names["cache"], names["load"]

    yield start
    for node in nodes:
        node.stop()


def leave_value(machine, folder, **options):
    cache, _ = machine(folder, **options)
    cache.set(7, folder)
    cache.node.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("shop/releases/20270104093000", "shop/releases/20270105101500"),
        ("shop/3fa9c1d", "shop/b77e02a"),
        ("shop-1.4.0", "shop-1.5.0"),
        ("shop-1.5.0rc1", "shop-1.5.0"),
        ("shop/releases/v41", "shop/releases/v42"),
        ("shop/builds/41", "shop/builds/42"),
        ("shop/release-41", "shop/release-42"),
        ("shop/2027-01-04T09:30:00", "shop/2027-01-05T10:15:00"),
        ("shop/20270104_0930", "shop/20270105_1015"),
        ("shop/20270104-3fa9c1d", "shop/20270105-7702914"),
    ],
)
def test_the_folders_of_two_releases_are_one_application(machine, first, second):
    leave_value(machine, first)

    assert first == machine(second)[0].get(7)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "options"),
    [("clinic", {}), ("clinic", {"at_terminal": True}), ("shop", {"database": "copy"})],
)
def test_a_second_application_is_refused_and_changes_nothing(machine, folder, options):
    leave_value(machine, "shop", database="shop")
    cache, _ = machine(folder, **options)

    for call in cache.get, cache.delete, lambda key: cache.lock(key).acquire():
        with pytest.raises(ConfigError, match="MESHCACHE_CLUSTER=shop"):
            call(7)

    assert "shop" == machine("shop")[0].get(7)
    assert "shop" == machine(folder, cluster="default", **options)[0].get(7)


@pytest.mark.slow
def test_a_new_password_for_the_database_makes_no_second_application(machine):
    leave_value(machine, "shop", database="dbname=shop password=old")

    assert "shop" == machine("shop", database="dbname=shop password=new")[0].get(7)


@pytest.mark.slow
def test_functions_conflict_only_if_they_could_share_results(machine):
    assert 1 == machine("shop", database="shop")[1](1) == machine("clinic")[1](1)
    assert 1 == machine("shop", identity="code")[1](1)

    with pytest.raises(ConfigError, match="the database 'staging'"):
        machine("shop", database="staging")[1](1)
    with pytest.raises(ConfigError, match="clinic"):
        machine("clinic", identity="code")[1](1)


@pytest.mark.slow
def test_a_developer_moves_on_once_the_last_project_has_stopped(machine):
    first, _ = machine("shop", at_terminal=True)
    first.set(7, "shop")
    second, _ = machine("clinic", at_terminal=True)
    with pytest.raises(ConfigError):
        second.get(7)
    first.node.stop(), second.node.stop()

    assert machine("clinic", at_terminal=True)[0].get(7) is None


@pytest.mark.slow
def test_a_site_keeps_its_cache_although_a_terminal_used_it_first(machine):
    leave_value(machine, "shop", at_terminal=True)
    leave_value(machine, "shop")

    with pytest.raises(ConfigError):
        machine("clinic", at_terminal=True)[0].get(7)


@pytest.mark.slow
def test_a_job_that_lacks_the_applications_cluster_name_is_refused(machine):
    leave_value(machine, "shop", cluster="shop")

    with pytest.raises(ConfigError, match="uses the cluster 'shop'"):
        machine("shop")[0].delete(7)
    assert machine("clinic")[0].get(7) is None


@pytest.mark.slow
def test_a_site_goes_on_after_its_code_has_run_under_a_name(machine):
    leave_value(machine, "shop")
    leave_value(machine, "shop", cluster="staging")

    assert "shop" == machine("shop")[0].get(7)


@pytest.mark.slow
def test_a_process_may_have_a_named_node_beside_an_unnamed_one(machine):
    (named, _), (unnamed, _) = machine("shop", cluster="shop"), machine("shop")
    named.set(7, "named")

    assert unnamed.get(7) is None


@pytest.mark.slow
def test_a_folder_that_is_gone_gives_way(machine, tmp_path):
    leave_value(machine, "shop")
    (tmp_path / "shop").rename(tmp_path / "store")

    assert machine("store")[0].get(7) is None


@pytest.mark.slow
def test_a_stopped_site_in_release_folders_keeps_its_cache(machine):
    leave_value(machine, "[shop]/releases/41")

    with pytest.raises(ConfigError):
        machine("clinic")[0].get(7)


@pytest.fixture
def run_python(tmp_path):
    environment = {k: v for k, v in os.environ.items() if "MESHCACHE" not in k}
    environment |= {"MESHCACHE_RUNTIME_DIR": str(tmp_path), "MESHCACHE_LINGER": "600"}

    def run(folder, *arguments):
        folder.mkdir(exist_ok=True)
        (folder / "pyproject.toml").touch()
        command = [sys.executable, *arguments]
        done = subprocess.run(
            command,
            cwd=folder,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert 0 == done.returncode, done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.slow
@pytest.mark.parametrize("is_job_first", [False, True])
def test_a_script_that_imports_the_application_may_open_its_cache(
    run_python, tmp_path, is_job_first
):
    shop, jobs = tmp_path / "shop", tmp_path / "jobs"
    shop.mkdir(), jobs.mkdir()
    counting = "import meshcache; print(meshcache.Cache('users').incr(7))"
    (shop / "models.py").touch()
    (shop / "main.py").write_text(counting)
    imports = f"import sys; sys.path.append({str(shop)!r}); import models"
    (jobs / "main.py").write_text(f"{imports}; {counting}")
    first, second = (jobs, shop) if is_job_first else (shop, jobs)

    assert "1\n" == run_python(first, "main.py")
    assert "2\n" == run_python(second, "main.py")
    assert "3\n" == run_python(jobs, "-c", counting)


SETTINGS = """
import meshcache
for _ in range(2):
    meshcache.start(cluster="site", host_lane=True)
cache = meshcache.Cache("c")
"""
TESTS = """
from django.test import SimpleTestCase
from settings import cache

class One(SimpleTestCase):
    def test(self):
        self.assertIsNone(cache.get("owner"))
        cache.set("owner", "test")
        self.assertEqual(cache.get("owner"), "test")
        cache.clear()

class Two(One):
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["1", pytest.param("2", marks=pytest.mark.release)])
def test_django_tests_neither_read_nor_change_the_site(run_python, tmp_path, workers):
    pytest.importorskip("django")
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "test_site.py").write_text(TESTS)
    run_python(tmp_path, "-c", "from settings import cache; cache.set('owner', 'site')")
    options = "--settings=settings", "--parallel", workers
    assert "Ran 2 tests" in run_python(tmp_path, "-m", "django", "test", *options)
    read = "from settings import cache; print(cache.get('owner'))"
    assert "site\n" == run_python(tmp_path, "-c", read)
