"""Commands that run until they are stopped: node and dashboard."""

from __future__ import annotations

import signal
from secrets import token_urlsafe
from threading import Event, Thread
from typing import Any, Final

import click

from meshcache.cli.options import (
    cluster_options,
    join_options,
)
from meshcache.cli.output import describe_member
from meshcache.cli.session import drop_unset, open_observer
from meshcache.config.address import Address, parse
from meshcache.model import State
from meshcache.nodes import Node

_POLL_INTERVAL: Final = 0.2


@click.command()
@cluster_options
@click.option("--bind", metavar="HOST:PORT", help="Address to listen on for peers.")
@click.option(
    "--advertise",
    metavar="HOST[:PORT]",
    help="Address at which peers reach this node, if it differs from --bind.",
)
@click.option("--max-bytes", metavar="SIZE", help="Memory for entries, as in 64MB.")
@click.option(
    "--preset",
    metavar="NAME",
    help="Defaults for one machine (host) or for several (lan).",
)
@click.option("--insecure", is_flag=True, help="Accept peers without a secret.")
@click.option(
    "--redis", metavar="[HOST:]PORT", help="Serve Redis clients on this address."
)
@click.option(
    "--memcached",
    metavar="[HOST:]PORT",
    help="Serve Memcached clients on this address.",
)
@click.option(
    "--role",
    type=click.Choice(["member", "client"]),
    default="member",
    show_default=True,
    help="A client stores no entries, and forwards requests to members.",
)
def node(*, role: str, **settings: Any) -> None:
    """Run a node in the foreground until Ctrl-C or SIGTERM.

    The node stores its share of the entries and can act as a seed. It runs no loaders.
    With --redis or --memcached it also serves clients of those protocols.
    """
    stop = Event()
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, lambda *_: stop.set())
    settings["observer"] = role == "client"
    with Node(**drop_unset(**settings)) as running:
        _print_changes(running, stop)
    click.echo("left the cluster")


def _print_changes(running: Node, stop: Event) -> None:
    """Print membership and readiness changes until *stop* is set."""
    me = running.me
    click.echo(
        f"node {describe_member(me)}, cluster {running.config.cluster!r}; Ctrl-C quits"
    )
    if (running.config.redis or "").endswith(
        ":0"
    ) and not running.config.gateway_password:
        click.echo(f"Redis clients connect to {running.redis_url}")
    known = {me.node_id: me.state} if me.weight else {}
    was = ""
    while not stop.is_set():
        # A member gives up its weight when it leaves.
        nodes = [m for m in running.members() if m.weight or m.node_id in known]
        for member in nodes:
            if known.get(member.node_id) is not member.state:
                verb = "has" if member.state is State.LEFT else "is"
                state = member.state.name.lower()
                click.echo(f"node {describe_member(member)} {verb} {state}")
        known = {member.node_id: member.state for member in nodes}
        alive = sum(member.state is State.ALIVE for member in nodes)
        now = f"{'ready' if running.ready else 'not ready'}, nodes alive: {alive}"
        if now != was:
            click.echo(now)
            was = now
        stop.wait(_POLL_INTERVAL)


@click.command()
@join_options
@click.option(
    "--bind",
    default="127.0.0.1:7950",
    show_default=True,
    metavar="[HOST:]PORT",
    help="Address on which to serve the dashboard.",
)
@click.option("--insecure", is_flag=True, help="Allow anyone, on other machines too.")
@click.option("--names", is_flag=True, help="Show the hottest keys, not their hashes.")
def dashboard(*, bind: str, insecure: bool, names: bool, **options: Any) -> None:
    """Serve a live web dashboard until Ctrl-C or SIGTERM.

    It shows members, partitions, reads, loads and hot keys. It is read-only, and
    answers only at the address that it prints.
    """
    from meshcache.dashboard.pages import Pages, Watch  # noqa: PLC0415 - slow
    from meshcache.dashboard.server import Server  # noqa: PLC0415

    at = _parse_bind(bind, insecure=insecure)
    with open_observer(**options, is_lasting=True) as observer:
        watch = Watch(lambda: observer, hide_self=True)
        pages = Pages(watch, names=names, public=insecure)
        with Server(at, pages, "" if insecure else token_urlsafe(16)) as server:
            click.echo(
                f"cluster {observer.config.cluster!r}: {server.url}  Ctrl-C quits"
            )
            for signum in (signal.SIGINT, signal.SIGTERM):
                # `shutdown` waits for the loop that the signal interrupted.
                signal.signal(signum, lambda *_: Thread(target=server.shutdown).start())
            server.serve_forever()
            watch.stop()


def _parse_bind(bind: str, *, insecure: bool) -> Address:
    """Parse the dashboard's address, which must be loopback unless *insecure*."""
    text = f"127.0.0.1:{bind}" if bind.isdigit() else bind
    try:
        at = parse(text, any_port=True)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--bind") from error
    if not (at.loopback or insecure):
        raise click.UsageError(
            f"--bind {bind}: the dashboard has no TLS, so it only serves this "
            f"machine. Use ssh -L {at.port}:localhost:{at.port}, or add "
            "--insecure to allow anyone who can reach that address"
        )
    return at


COMMANDS: Final = node, dashboard
