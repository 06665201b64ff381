"""The log of membership changes."""

from __future__ import annotations

import logging

from meshcache.engine.effects import Changed
from meshcache.model import Member

_log = logging.getLogger("meshcache.members")


def log_change(me: Member, change: Changed) -> None:
    """Log a member's new state, with each field also as an `extra`."""
    member = change.member
    before = "new" if change.previous is None else change.previous.name
    parts = {
        "mesh_node": me.node_id.hex(),
        "mesh_member": member.node_id.hex(),
        "mesh_address": member.address,
        "mesh_epoch": member.epoch,
        "mesh_incarnation": member.incarnation,
        "mesh_previous": before,
        "mesh_state": member.state.name,
    }
    _log.info(
        "%s: member %s at %s: %s -> %s (incarnation %d)",
        me.name,
        member.name,
        member.address,
        before,
        member.state.name,
        member.incarnation,
        extra=parts,
    )
