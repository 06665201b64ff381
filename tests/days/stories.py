"""The story of a day: a site, and what its operators do with it.

A story is a line of text, so that a seed's story can be shortened and run by hand:

    platform=machines hosts=2 replicas=1; reload; rest; crash 1; resize replace

Each step is a method of `operations.Operator`. A number picks a host, from 0.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, fields, replace
from typing import NamedTuple

OPERATIONS_PER_DAY = 4
CHANCE_OF_QUIET = 0.15
QUIET_STEPS = "rest", "idle"


@dataclass(frozen=True)
class Setup:
    """How a site is run."""

    platform: str = "machines"
    """`compose` is containers on one volume, which form a single host."""
    seeds: str = "list"
    """`list` names all machines, of which one is a spare without the application."""
    spare: str = "up"
    """A machine that is `up` refuses connections, and one that is `off` is silent."""
    hosts: int = 1
    workers: int = 1
    replicas: int = 0
    server: str = "gunicorn"
    store: str = "memory"
    tasks: int = 0
    """Celery workers, each on a machine or in a container of its own."""
    release: str = "current"
    signal_gap_ms: int = 0
    """The time between the signals to servers that stop or reload together."""
    start_gap_ms: int = 0
    start_order: str = "same"
    """Whether servers start in the order in which they were told to stop."""
    import_seconds: int = 0
    """How much longer the application takes to import, in workers and in jobs."""

    def __post_init__(self):
        for name, allowed in CHOICES.items():
            if getattr(self, name) not in allowed:
                raise ValueError(f"{name} must be one of {allowed}")
        if self.platform == "machines" and self.seeds == "none" and self.size > 1:
            raise ValueError("several machines need seeds")

    @property
    def size(self):
        return self.hosts + self.tasks

    @property
    def can_reload(self):
        return self.server == "gunicorn" or self.workers > 1

    def __str__(self):
        shown = "platform", "hosts"
        return " ".join(
            f"{field.name}={value}"
            for field in fields(self)
            if (value := getattr(self, field.name)) != field.default
            or field.name in shown
        )


CHOICES = {
    "platform": ("machines", "pods", "compose"),
    "seeds": ("list", "dns", "none"),
    "spare": ("up", "off"),
    "hosts": (1, 2, 3),
    "workers": (1, 2, 3, 4),
    "replicas": (0, 1),
    "server": ("gunicorn", "uvicorn"),
    "store": ("memory", "disk"),
    "tasks": (0, 1),
    "release": ("current", "previous"),
    "signal_gap_ms": (0, 50, 300, 1500, 5000),
    "start_gap_ms": (0, 300, 1500, 4000),
    "start_order": ("same", "reverse"),
    "import_seconds": (0, 6),
}


class Step(NamedTuple):
    name: str
    arguments: tuple[int | str, ...] = ()

    def __str__(self):
        return " ".join(map(str, (self.name, *self.arguments)))


class Story(NamedTuple):
    setup: Setup
    steps: tuple[Step, ...]

    def __str__(self):
        return "; ".join(map(str, (self.setup, *self.steps)))


def _parse_word(word):
    return int(word) if word.isdigit() else word


def parse_story(text: str) -> Story:
    """Read a story as `str` writes it."""
    first, *rest = (part.split() for part in text.split(";"))
    pairs = (word.partition("=")[::2] for word in first)
    settings = {name: _parse_word(value) for name, value in pairs}
    if unknown := settings.keys() - CHOICES.keys():
        raise ValueError(f"{sorted(unknown)} are not among {list(CHOICES)}")
    steps = (
        Step(words[0], tuple(map(_parse_word, words[1:]))) for words in rest if words
    )
    return Story(Setup(**settings), tuple(steps))


def generate_setup(chance: random.Random) -> Setup:
    pick = chance.choice
    chosen = {
        "platform": pick(["machines"] * 3 + ["pods"] * 2 + ["compose"]),
        "hosts": pick([1] * 5 + [2] * 4 + [3]),
        "workers": pick([1, 1, 2]),
        "server": pick(["gunicorn"] * 3 + ["uvicorn"]),
        "tasks": pick([0] * 5 + [1]),
        "release": pick(["current"] * 6 + ["previous"]),
    }
    if chosen["hosts"] == 3:
        chosen |= {"workers": 1, "tasks": 0}
    if chosen["platform"] != "compose":
        chosen["replicas"] = pick([0, 1])
    if chosen["platform"] == "machines":
        seeds = ["dns"] + ["none"] * (chosen["hosts"] + chosen["tasks"] == 1)
        # The previous release fails beside a listed seed that is down, whatever the
        # current one does.
        seeds += ["list"] * 3 * (chosen["release"] == "current")
        chosen |= {"seeds": pick(seeds), "store": pick(CHOICES["store"])}
        if chosen["seeds"] == "list":
            chosen["spare"] = pick(CHOICES["spare"])
    return Setup(**chosen)


def add_timing(setup: Setup, chance: random.Random) -> Setup:
    names = "signal_gap_ms", "start_gap_ms", "start_order"
    chosen = {name: chance.choice(CHOICES[name]) for name in names}
    return replace(setup, **chosen, import_seconds=chance.choice([0] * 3 + [6]))


class _Author:
    """Chooses operations that are possible on the site as it is by then."""

    def __init__(self, setup: Setup, chance: random.Random) -> None:
        self.setup, self.chance, self.hosts = setup, chance, setup.hosts
        self.has_secret = setup.platform != "compose"
        self.steps: list[Step] = []

    @property
    def has_spare(self):
        if self.setup.platform != "machines":
            return self.hosts < 3
        return self.setup.seeds != "none" and self.hosts <= self.setup.hosts

    def weigh_operations(self):
        setup, has_spare = self.setup, self.has_spare
        is_alone, on_machines = (
            self.hosts + setup.tasks == 1,
            setup.platform == "machines",
        )
        return {
            "reload": 2 * setup.can_reload,
            "restart": 2,
            "restart_in_turn": not is_alone,
            "restart_all": not is_alone,
            "replace": 3 * has_spare,
            "scale_up": has_spare and self.hosts < 3,
            "scale_down": 2 * (self.hosts > 1),
            "start_and_stop": has_spare,
            "restart_twice": 1,
            "job": 1,
            "migrate": is_alone or setup.platform == "compose",
            "task": 4 * setup.tasks,
            "kill_worker": 1,
            "crash": 1,
            "crash_and_stop": 1,
            "power_cut": setup.platform != "compose" and not is_alone,
            "reboot": 2 * (setup.platform != "pods"),
            "stand_in": 3 * (on_machines and is_alone and has_spare),
            "resize": 1.5,
            "rotate_secret": self.has_secret,
            "new_secret": 1 if self.has_secret else 3,
        }

    def choose_arguments(self, name):
        pick = self.chance.choice
        if name in {"resize", "rotate_secret", "upgrade"}:
            can_reload = self.setup.can_reload and name != "upgrade"
            ways = ["restart"] + ["replace"] * self.has_spare + ["reload"] * can_reload
            size = (pick(["16MB", "48MB"]),) if name == "resize" else ()
            return pick(ways), *size
        host = self.chance.randrange(self.hosts)
        if name == "crash":
            return host, pick([0, 7])
        on_one_host = "restart", "restart_twice", "scale_down", "job", "kill_worker"
        return (host,) * (name in {*on_one_host, "crash_and_stop", "power_cut"})

    def add_step(self, name):
        # Backups are only promised to be complete after a quiet spell.
        needs_backups = self.setup.replicas and name.startswith(("crash", "power"))
        if self.chance.random() < (0.7 if needs_backups else CHANCE_OF_QUIET):
            self.steps.append(Step(self.chance.choice(["rest", "idle"])))
        elif self.chance.random() < 0.3:
            self.steps.append(Step("rest", (2,)))
        arguments = () if name == "rollback" else self.choose_arguments(name)
        self.steps.append(Step(name, arguments))
        self.hosts += (name == "scale_up") - (name == "scale_down")

    def add_operation(self, name):
        self.add_step(name)
        changes = {"new_secret": 0.7, "upgrade": 0.5, "resize": 0.3}
        if self.chance.random() < changes.get(name, 0):
            self.add_step("rollback")
            if name == "upgrade":
                self.add_step(name)
        elif name == "new_secret":
            self.has_secret = True


def add_bystanders(
    setup: Setup, steps: list[Step], chance: random.Random
) -> tuple[Step, ...]:
    """Let observers and commands come and go between *steps*, and add long stops."""
    story: list[Step] = []
    is_watched = has_paused = False
    for step in steps:
        if not story or story[-1].name not in QUIET_STEPS:  # Its step needs the quiet.
            if chance.random() < (0.2 if is_watched else 0.35):
                story.append(Step("unwatch" if is_watched else "watch"))
                is_watched = not is_watched
            if chance.random() < 0.15:
                story.append(Step("commands", (chance.randrange(3),)))
            if not has_paused and chance.random() < (0.3 if is_watched else 0.05):
                # The previous release loses its entries in a stop beside an observer.
                if not is_watched or setup.release == "current":
                    story.append(Step("maintenance"))
                has_paused = True
        story.append(step)
    return tuple(story)


def generate_story(seed: int) -> Story:
    """Return the same story for the same seed."""
    chance = random.Random(seed)
    author = _Author(setup := generate_setup(chance), chance)
    if setup.release == "previous":
        author.add_operation("upgrade")
    while (
        sum(step.name not in QUIET_STEPS for step in author.steps) < OPERATIONS_PER_DAY
    ):
        weights = author.weigh_operations()
        author.add_operation(*chance.choices(list(weights), list(weights.values())))
    return Story(add_timing(setup, chance), add_bystanders(setup, author.steps, chance))
