"""The hooks in the ORMs do no harm, and a writer needs no `depends_on`."""

from __future__ import annotations

import os
import subprocess
import sys
from textwrap import dedent

import pytest

pytest.importorskip("sqlalchemy")

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SHOP = """
import meshcache, sqlalchemy as sa
from sqlalchemy import orm

class Tea(orm.declarative_base()):
    __tablename__ = "tea"
    id = sa.Column(sa.Integer, primary_key=True)

engine = sa.create_engine("sqlite:///db")
Tea.metadata.create_all(engine)
Session = orm.sessionmaker(engine)

def define_count(*models, **options):
    from meshcache.integrations.sqlalchemy import depends_on

    @depends_on(*models, **options)
    @meshcache.memoize(name="count", identity="code")
    def count():
        with Session() as session:
            return session.query(Tea).count()

    return count

def add_tea():
    with Session.begin() as session:
        session.add(Tea())
"""


@pytest.fixture
def run(tmp_path, cluster):
    (tmp_path / "shop.py").write_text(SHOP)

    def run_python(code, first="pass"):
        done = subprocess.run(
            [sys.executable, "-c", f"{first}\nfrom shop import *\n{dedent(code)}"],
            cwd=tmp_path,
            env=os.environ
            | {"MESHCACHE_CLUSTER": cluster, "MESHCACHE_ISOLATE_TESTS": "no"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert 0 == done.returncode, done.stderr
        return done

    return run_python


@pytest.mark.parametrize(
    "event",
    [
        "orm.Session, 'after_commit'",
        "orm.Session, 'after_begin'",
        "orm.Mapper, 'after_insert'",
    ],
)
def test_hooks_can_be_installed_while_an_event_runs(run, event):
    code = f"""
        found = []
        sa.event.listen({event}, lambda *_: found or found.append(define_count()))
        add_tea()
        print(found[0]())
        add_tea()
        print(found[0]())
    """

    assert ["1", "2"] == run(code).stdout.split()


def test_a_writer_without_the_function_invalidates_it(run):
    code = """
        import subprocess, sys
        count = define_count(Tea, arguments=lambda tea: ())
        print(count(), count.peek())
        writer = "from shop import *; meshcache.start(); add_tea()"
        subprocess.run([sys.executable, "-c", writer], check=True)
        print(count())
    """

    assert ["0", "0", "1"] == run(code).stdout.split()


@pytest.mark.parametrize(
    "first",
    [
        "import meshcache",
        "import meshcache; meshcache.start()",
        "import sqlalchemy.orm, meshcache",
    ],
)
def test_a_writer_counts_whatever_the_order_of_its_imports(run, first):
    writer = f"{first}; from shop import *; add_tea()"
    code = f"""
        import subprocess, sys
        count = define_count()
        print(count(), count.peek())
        subprocess.run([sys.executable, "-c", {writer!r}], check=True)
        print(count())
    """

    assert ["0", "0", "1"] == run(code).stdout.split()


@pytest.mark.parametrize("use", ["define_count()", "meshcache.start()"])
def test_a_disabled_writer_invalidates_a_lingering_store(run, monkeypatch, use):
    monkeypatch.setenv("MESHCACHE_LINGER", "60")
    assert "0\n" == run("print(define_count()())").stdout
    assert "0\n" == run("print(define_count().peek())").stdout

    with monkeypatch.context() as patch:
        patch.setenv("MESHCACHE_DISABLE", "1")
        run(f"{use}; add_tea()")

    assert "1\n" == run("print(define_count()())").stdout


def test_a_write_starts_no_node_in_a_project_without_depends_on(run):
    code = """
        meshcache.memoize(name="unused")(lambda: 1)
        add_tea()
        print(meshcache.node().state.value)
    """

    assert "new\n" == run(code).stdout


def test_a_missing_private_name_changes_nothing_and_is_logged_once(run):
    first = "import sqlalchemy as sa; del sa.Connection._rollback_twophase_impl"
    code = """
        before = {**vars(sa.Connection)}
        count = define_count()
        print(count(), add_tea(), count(), count.peek(), before == vars(sa.Connection))
    """

    done = run(code, first)

    assert ["0", "None", "1", "meshcache.MISSING", "True"] == done.stdout.split()
    assert 1 == done.stderr.count("cannot follow this version of sqlalchemy")
