"""Drop the packets between the hosts of a fleet, which all run on loopback.

The run moves into a network namespace of its own, so the rules touch nothing else.
Packets on loopback do not show their sender, so each host's workers have a group id.
Only the ports in `LISTENING` are closed. Direct requests to any other still arrive, so
a host that is cut off can execute other hosts' writes for a moment.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess

CLONE_NEWNET = 0x40000000
FIRST_GROUP = 60_000
LISTENING = "tcp dport { 7946, 7947, 17946-18457 }"


def enter_namespace() -> bool:
    """Give this process its own loopback; return False without root or nftables."""
    if os.geteuid() or not (shutil.which("nft") and shutil.which("ip")):
        return False
    if ctypes.CDLL(None).unshare(CLONE_NEWNET):
        return False
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    return True


def find_group(host: str) -> int:
    return FIRST_GROUP + int(host[1:])


def drop_connections(host: str, address: str, *, outgoing_too: bool) -> None:
    """Drop what other hosts send to a host's ports, and perhaps what it sends them."""
    group = find_group(host)
    rules = [f"ip daddr {address} {LISTENING} meta skgid != {group} drop"]
    if outgoing_too:
        rules.append(f"ip daddr != {address} {LISTENING} meta skgid {group} drop")
    chain = "\n".join(["type filter hook output priority 0;", *rules])
    table = f"table ip fleet {{\nchain out {{\n{chain}\n}}\n}}\n"
    subprocess.run(["nft", "-f", "-"], input=table, text=True, check=True)


def restore_connections() -> None:
    subprocess.run(["nft", "delete", "table", "ip", "fleet"], check=True)
