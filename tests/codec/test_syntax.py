"""Parsing is not disturbed by what a collection of garbage runs."""

import ast
import gc

from meshcache.memoized.identity.source import list_ignored_globals


def test_no_finalizer_runs_while_a_syntax_tree_is_built():
    """It could switch to a thread that parses too, which breaks both on Python 3.11."""
    lines = [f"a{number} = [[[{number}]]]" for number in range(300)]
    source = "\n".join([*lines, "pid = 7  # meshcache: ignore"]).encode()
    sizes = set()

    def count_statements(*_):
        ast.parse("[[1]]")
        sizes.add(sum(type(each) is ast.Assign for each in gc.get_objects(0)))

    gc.collect()
    gc.callbacks.append(count_statements)
    try:
        names = list_ignored_globals(source)
    finally:
        gc.callbacks.remove(count_statements)

    assert {"pid"} == names
    assert sizes <= {0, len(lines) + 1}


def test_the_collector_runs_again_after_a_syntax_error():
    assert frozenset() == list_ignored_globals(b"a = (  # meshcache: ignore")
    assert gc.isenabled()
