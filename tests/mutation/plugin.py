"""The pytest plugin that tries each surviving mutation of a snapshot.

Tests are collected once, and every run of tests is a fork of that process. The first
run has no mutation, and notes which tests reach which ones. A mutation then gets only
the tests that reach it, and no more of them than fit into a budget.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections import Counter
from itertools import accumulate, zip_longest
from pathlib import Path
from typing import NamedTuple

import pytest

from meshcache import _mutation_switch as switch

RESULTS = Path("mutations.json")
LOG = Path("tests.jsonl")
BUDGET_SECONDS = float(os.environ.get("MUTATION_BUDGET", "5"))
"""The CPU time of the tests that one mutation gets."""
WITHOUT_CLOCKS = "tests/engine/", "tests/membership/", "tests/store/"
"""These tests neither wait nor depend on the machine's speed."""

_failures: list[str] = []


class Result(NamedTuple):
    test: str
    outcome: str
    """One of "passed", "failed" and "timeout"."""
    cpu_seconds: float
    reached: list[int]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        is_timeout = "from pytest-timeout" in report.longreprtext
        _failures.append("timeout" if is_timeout else "failed")


def run_tests(items: list[pytest.Item], number: int | None, cpu_limit=0.0):
    """Run tests in a child process; with a mutation, only until one fails.

    A test that uses more than *cpu_limit* seconds is in an endless loop, and fails.
    """
    log = LOG if cpu_limit else LOG.with_stem("baseline")
    log.write_text("")
    if not (child := os.fork()):
        try:
            switch.active = number
            for item, following in zip_longest(items, items[1:]):
                signal.setitimer(signal.ITIMER_VIRTUAL, cpu_limit)
                result = _run_test(item, following)
                with log.open("a") as file:
                    print(json.dumps(result), file=file)
                if number is not None and result.outcome != "passed":
                    break
        finally:
            os._exit(0)
    _, status = os.waitpid(child, 0)
    results = [Result(*json.loads(line)) for line in log.read_text().splitlines()]
    if status and len(results) < len(items):
        results.append(Result(items[len(results)].nodeid, "failed", cpu_limit, []))
    return results


def _run_test(item: pytest.Item, following: pytest.Item | None) -> Result:
    _failures.clear()
    switch.reached.clear()
    started = time.process_time()
    item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
    outcome = "timeout" if "timeout" in _failures else next(iter(_failures), "passed")
    seconds = time.process_time() - started
    return Result(item.nodeid, outcome, seconds, sorted(switch.reached))


def choose_tests(reaching: list[Result], source: str) -> list[Result]:
    """Return the nearest and fastest tests that fit the budget, file by file."""
    nearest = ("tests/memoized/",) if "memoized" in source else WITHOUT_CLOCKS
    variants, costs = Counter[str](), {}
    for result in reaching:
        # Further parameters of one test function add less than another function does.
        variants[function := result.test.partition("[")[0]] += 1
        distance = 1 if result.test.startswith(nearest) else 10
        costs[result.test] = (result.cpu_seconds + 0.02) * variants[function] * distance
    ranked = sorted(reaching, key=lambda result: costs[result.test])
    spent = accumulate((each.cpu_seconds for each in ranked), initial=0.0)
    files: dict[str, list[Result]] = {}
    for result, before in zip(ranked, spent, strict=False):
        if before < BUDGET_SECONDS:
            files.setdefault(result.test.partition("::")[0], []).append(result)
    return [result for results in files.values() for result in results]


def try_mutation(number: int, tests: list[Result], items: dict[str, pytest.Item]):
    """Return the verdict on a mutation, and the test that gave it."""
    while tests:
        limit = 5 + 5 * max(each.cpu_seconds for each in tests)
        results = run_tests([items[each.test] for each in tests], number, limit)
        last = results[-1]
        if last.outcome == "passed":
            break
        if last.outcome == "timeout":
            return "timeout", last.test
        # A busy machine fails tests too, so the failure must follow the switch.
        alone = [items[last.test]]
        is_repeatable = (
            last.test.startswith(WITHOUT_CLOCKS)
            or run_tests(alone, number, limit)[0].outcome == "failed"
        )
        if is_repeatable and run_tests(alone, None, limit)[0].outcome == "passed":
            return "killed", last.test
        tests = tests[len(results) :]
    return "survived", ""


def pytest_runtestloop(session: pytest.Session) -> bool:
    if session.testsfailed:
        raise session.Interrupted("some tests could not be collected")
    mutations = json.loads(RESULTS.read_text())
    items = {item.nodeid: item for item in session.items}
    baseline = run_tests(session.items, None)
    for result in baseline:
        if result.outcome != "passed":
            print(f"fails without a mutation: {result.test}", file=sys.stderr)
    for number, mutation in enumerate(mutations):
        if mutation["verdict"] == "killed":
            continue
        reaching = [
            each
            for each in baseline
            if each.outcome == "passed" and number in each.reached
        ]
        tests = choose_tests(reaching, mutation["file"])
        mutation["verdict"], mutation["test"] = try_mutation(number, tests, items)
        mutation["tried"] += len(tests)
        mutation["reaching"] += len(reaching)
        RESULTS.write_text(json.dumps(mutations, indent=1))
        print(f"{number}: {mutation['verdict']}", file=sys.stderr)
    return True
