"""Show progress: a live display on a terminal, and plain lines elsewhere."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol, Self, final

from rich.live import Live

from launcher.draw import draw

if TYPE_CHECKING:
    from rich.console import Console

    from launcher.snapshot import Event, Snapshot

__all__ = ["Lines", "Screen", "Terminal", "screen_on"]

_LINE_EVERY_S: Final = 2.0


class Screen(Protocol):
    """Shows a run as it goes. Confined to the main thread."""

    def __enter__(self) -> Self:
        """Start the display."""

    def __exit__(self, *_: object) -> None:
        """Leave the terminal as it was found."""

    def show(self, snapshot: Snapshot) -> None:
        """Show a snapshot."""

    def log_event(self, event: Event) -> None:
        """Show an event."""


@final
class Terminal:
    """A display that is redrawn in place."""

    def __init__(self, console: Console, dashboard: str) -> None:
        self._console = console
        self._dashboard = dashboard
        self._live = Live(console=console, auto_refresh=False, transient=False)

    def __enter__(self) -> Self:
        """Begin to draw."""
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Leave the last frame on the screen."""
        self._live.stop()

    def show(self, snapshot: Snapshot) -> None:
        """Replace the previous frame."""
        width, height = self._console.size
        self._live.update(draw(snapshot, width, height, self._dashboard), refresh=True)

    def log_event(self, event: Event) -> None:
        """Do nothing: the next frame lists the latest events."""


@final
class Lines:
    """Prints a line for each event, and a progress line every two seconds."""

    def __init__(self, console: Console, dashboard: str) -> None:
        self._console = console
        self._dashboard = dashboard
        self._next_s = 0.0

    def __enter__(self) -> Self:
        """Begin to print."""
        self._print(0.0, f"dashboard: {self._dashboard}")
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing."""

    def show(self, snapshot: Snapshot) -> None:
        """Print the progress if it is due."""
        if snapshot.elapsed_s < self._next_s:
            return
        self._next_s = snapshot.elapsed_s + _LINE_EVERY_S
        tiers = "  ".join(f"{tier} {n:,}" for tier, n in snapshot.hits.items())
        self._print(
            snapshot.elapsed_s,
            f"{snapshot.phase} {snapshot.done:.0%}  {snapshot.requests:,} reads"
            f"  ({tiers})  {snapshot.loads:,} loads of {snapshot.distinct:,} keys",
        )

    def log_event(self, event: Event) -> None:
        """Print the event."""
        self._print(event.at_s, event.text)

    def _print(self, at_s: float, text: str) -> None:
        line = f"{at_s:6.2f} s  {text}"
        self._console.print(line, highlight=False, markup=False, soft_wrap=True)


def screen_on(console: Console, dashboard: str) -> Screen:
    """Return the screen that suits a console. *dashboard* is a command to show."""
    return (Terminal if console.is_terminal else Lines)(console, dashboard)
