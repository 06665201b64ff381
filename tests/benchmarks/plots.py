"""Line plots in SVG, for the manual."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, floor, log10
from typing import NamedTuple

Lines = dict[tuple[str, str], Sequence[tuple[float, float]]]
"""The points of each line, by its name and colour."""


class Axis(NamedTuple):
    """It runs from 0 to its last tick."""

    title: str
    ticks: dict[float, str]

    @classmethod
    def cover(cls, title: str, largest: float) -> Axis:
        """Return an axis with at most ten round steps that reach *largest*."""
        largest = largest or 1
        unit = 10 ** floor(log10(largest / 10))
        step = next(n * unit for n in (1, 2, 5, 10) if 10 * n * unit >= largest)
        values = (number * step for number in range(ceil(largest / step) + 1))
        return cls(title, {value: f"{value:g}" for value in values})


def draw_lines(across: Axis, up: Axis, lines: Lines) -> str:
    """Return a plot of up to three lines."""

    def find_x(value: float) -> int:
        return round(60 + 450 * value / max(across.ticks))

    def find_y(value: float) -> float:
        return round(290 - 230 * value / max(up.ticks), 1)

    parts = [
        (
            '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 560 340" '
            'font-family="sans-serif" font-size="13" text-anchor="middle">'
        ),
        '<rect width="560" height="340" fill="white"/>',
        f'<text x="285" y="20">{up.title}</text>',
        f'<text x="285" y="330">{across.title}</text>',
    ]
    for value, text in up.ticks.items():
        parts.append(f'<path d="M60 {find_y(value)}H510" stroke="#ddd"/>')
        parts.append(f'<text x="35" y="{find_y(value) + 4:.1f}">{text}</text>')
    for value, text in across.ticks.items():
        parts.append(f'<text x="{find_x(value)}" y="308">{text}</text>')
    for number, ((name, colour), pairs) in enumerate(lines.items()):
        points = " ".join(f"{find_x(x)},{find_y(y)}" for x, y in pairs)
        stroke = f'fill="none" stroke="{colour}" stroke-width="2"'
        parts.append(f'<polyline points="{points}" {stroke}/>')
        parts.append(f'<path d="M{90 + 150 * number} 40h20" {stroke}/>')
        label = f'x="{115 + 150 * number}" y="44" text-anchor="start"'
        parts.append(f"<text {label}>{name}</text>")
    return "\n".join([*parts, "</svg>\n"])
