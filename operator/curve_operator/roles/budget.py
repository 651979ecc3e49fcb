"""Which chunkservers or metaservers a drain may evict: those of one failure domain, while the others are whole. Pure.

Their pods are pinned, so the first that is evicted stays away, and would use up a plain budget for its neighbours.
Hence the daemons of the domain that is being drained are left out of the budget, and none of the others may go. It
is one object, so that no moment has half of a change.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import timedelta
from typing import NamedTuple

from curve_operator import names
from curve_operator.observed import ChunkserverView, Manifest, component_of, ready_since
from curve_operator.placement import Existing, Place
from curve_operator.roles.base import Situation

CAUGHT_UP = timedelta(minutes=10)
"""While no MDS can be asked, a daemon that has been ready for so long counts as having all its copies."""


class Budget(NamedTuple):
    """away: so many of the others may be. free: daemons that may be evicted whatever the others do."""

    away: int
    free: tuple[str, ...]


def budget(here: Situation, role: str) -> Budget:
    observed, daemons = here.observed, here.observed.existing(role)
    up = {
        pod["metadata"]["labels"].get(names.LABEL_DAEMON): pod
        for pod in observed.pods
        if component_of(pod) == role and ready_since(pod) and not pod["metadata"].get("deletionTimestamp")
    }
    down = [each for each in daemons if each.name not in up]
    missed = _missed(here, role, daemons, up.values()) if observed.mds.known else set(map(_place, down))
    free = [each for each in down if _place(each) not in missed]  # their copies are elsewhere
    whole = _otherwise_whole(here, role, up.values())
    if len(missed) == 1:
        usable = {node.name for node in observed.nodes if node.ready and not node.unschedulable}
        free += [each for each in (daemons if whole else down) if _place(each) in missed and each.node not in usable]
    return Budget(int(whole and not missed), tuple(sorted(each.name for each in free)))


def _place(daemon: Existing) -> Place:
    return daemon.zone, daemon.server or daemon.node


def _away(view: ChunkserverView) -> bool:
    return not view.serving or view.state == "error"


def _missed(here: Situation, role: str, daemons: list[Existing], up: Collection[Manifest]) -> set[Place]:
    """Where copies are away. The MDS still counts on a daemon for some seconds after its pod has gone."""
    ours, hosts = set(map(_place, daemons)), {pod["status"].get("podIP") for pod in up}
    return {
        (view.zone, view.server)
        for view in here.observed.mds.chunkservers
        if view.meta == (role == "metaserver") and view.copysets
        if _away(view) or ((view.zone, view.server) in ours and view.address.rsplit(":", 1)[0] not in hosts)
    }


def _otherwise_whole(here: Situation, role: str, up: Collection[Manifest]) -> bool:
    """No copyset lacks a copy but those of daemons that are away. Only the role's own pools count: a drain takes a
    node's daemons of both at once."""
    observed, meta = here.observed, role == "metaserver"
    if observed.mds.known:
        lacking = sum(pool.copysets - pool.copysets_healthy for pool in observed.mds.pools if pool.meta == meta)
        return lacking <= sum(view.copysets for view in observed.mds.chunkservers if view.meta == meta and _away(view))
    if not observed.status.get("metaPoolCreated" if meta else "poolCreated"):
        return True
    return all(here.now - (ready_since(pod) or here.now) >= CAUGHT_UP for pod in up)
