"""Operate a Django site as a team does on ordinary days, and see if visitors notice.

    python -m tests.days --seeds 1-60 --parallel 3
    python -m tests.days --story "hosts=2 replicas=1; reload; rest; crash 1"

A seed chooses the story and the visitors' pages, but not the machine's timing. A day
ends after the step in which a visitor is first harmed. It needs root on Linux.
"""

from __future__ import annotations

import argparse
import inspect
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from types import SimpleNamespace

from tests.days.day import CHECKOUT, PREVIOUS_RELEASE, Day, Options
from tests.days.operations import STEPS
from tests.days.stories import CHOICES, Story, generate_story, parse_story
from tests.processes.namespaces import why_not


def parse_seeds(text: str) -> list[int]:
    spans = (part.partition("-")[::2] for part in text.split(","))
    return [n for low, high in spans for n in range(int(low), int(high or low) + 1)]


def read_story(text: str) -> Story:
    try:
        story = parse_story(text)
        for step in story.steps:
            inspect.signature(STEPS[step.name]).bind(None, *step.arguments)
    except KeyError as error:
        raise argparse.ArgumentTypeError(f"there is no step {error}") from error
    except (ValueError, TypeError) as error:
        raise argparse.ArgumentTypeError(error) from error
    return story


def find_package(text: str) -> Path:
    if not (Path(text) / "meshcache" / "__init__.py").exists():
        raise argparse.ArgumentTypeError(f"{text} has no package meshcache")
    return Path(text).resolve()


def describe_stories() -> str:
    lines = ["a story begins with settings:"]
    lines += [f"  {name}={'|'.join(map(str, each))}" for name, each in CHOICES.items()]
    lines.append("and goes on with steps:")
    for name, step in STEPS.items():
        arguments = list(inspect.signature(step).parameters)[1:]
        lines.append(
            f"  {' '.join([name, *map(str.upper, arguments)])}: {step.__doc__}"
        )
    return "\n".join(lines)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.days",
        description=__doc__,
        epilog=describe_stories(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--seeds", type=parse_seeds, default=[1], help="such as 1-30,42")
    add("--story", type=read_story, help="run this story, once for each seed")
    add("--parallel", type=int, default=1, help="days that run at the same time")
    add("--package", type=find_package, default=CHECKOUT, help="has meshcache/ to run")
    add("--previous", type=find_package, help="the previous release, if not from git")
    add("--redis", action="store_true", help="the control: the same days on Redis")
    add("--logs", type=Path, help="keep the hosts' logs in this folder")
    add("--list", action="store_true", help="only print the stories")
    return parser


def install_previous_release() -> Path:
    """Install it where the tests do, in pytest's cache."""
    from tests.releases.test_upgrade import install_cached

    def create_folder(name):
        (folder := CHECKOUT / ".pytest_cache/d" / name).mkdir(
            parents=True, exist_ok=True
        )
        return folder

    config = SimpleNamespace(cache=SimpleNamespace(mkdir=create_folder))
    return install_cached(PREVIOUS_RELEASE, config)


def main() -> int | str:
    given = build_parser().parse_args()
    stories = {seed: given.story or generate_story(seed) for seed in given.seeds}
    if given.list:
        print(*(f"{seed}: {story}" for seed, story in stories.items()), sep="\n")
        return 0
    if reason := why_not():
        return reason
    if any(story.setup.release == "previous" for story in stories.values()):
        given.previous = given.previous or install_previous_release()
    if given.logs:
        given.logs.mkdir(parents=True, exist_ok=True)
    options = Options(given.package, given.previous, given.redis, given.logs)
    failed = []
    with ProcessPoolExecutor(given.parallel) as pool:
        runs = [pool.submit(Day(each, n, options).run) for n, each in stories.items()]
        try:
            for run in as_completed(runs):
                print((day := run.result()).describe(), end="\n\n", flush=True)
                failed += [day.seed] * bool(day.record.harms or day.error)
        finally:
            pool.shutdown(cancel_futures=True)
    seeds = ",".join(map(str, sorted(failed)))
    print(f"{len(failed)} of {len(stories)} days failed{seeds and ': '}{seeds}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
