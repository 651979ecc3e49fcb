"""Which entry of the MDS is which daemon's. Pure.

The MDS knows a chunkserver or metaserver by the number on its disk, Kubernetes by its StatefulSet. Only the address of
a running pod joins the two, so the status remembers it for the time when the daemon is dead."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from curve_operator import names
from curve_operator.observed import Observed, ready_since


@dataclass(frozen=True)
class Identity:
    """id 0: not known. replaces: ids of the disks that were in its place before, until they are retired."""

    id: int = 0
    replaces: tuple[int, ...] = ()


def recorded(observed: Observed) -> dict[str, Mapping[str, Any]]:
    """Daemon → its line in the status."""
    status = observed.status
    return {item["name"]: item for key in ("disks", "metaservers") for item in status.get(key) or ()}


def identities(observed: Observed) -> dict[str, Identity]:
    """Of chunkservers and metaservers, by name. No id is given to two of them."""
    before = recorded(observed) if observed.status.get("clusterId") == observed.cluster_id else {}
    running = _running(observed)
    seen = set(running.values())
    earlier = {item.get("id") for item in before.values()}
    found = {}
    for name in {*before, *running}:
        last = int(before.get(name, {}).get("id") or 0)
        replaces = list(before.get(name, {}).get("replaces") or ())
        # disks that have only changed their names among each other replace nothing
        if last and name in running and running[name] not in earlier:
            replaces.append(last)
        left = tuple(each for each in replaces if each not in seen and each not in observed.mds.retired)
        found[name] = Identity(running.get(name, 0 if last in seen else last), left)
    return found


def _running(observed: Observed) -> dict[str, int]:
    """A pod that is ready has registered, and with that has taken its address from whoever had it before."""
    heard = {item.address.rsplit(":", 1)[0]: item.id for item in observed.mds.chunkservers if item.serving}
    daemons: dict[int, set[str]] = {}
    for pod in observed.pods:
        name = (pod["metadata"].get("labels") or {}).get(names.LABEL_DAEMON)
        address = (pod.get("status") or {}).get("podIP")
        if name and address and address in heard and ready_since(pod) and not pod["metadata"].get("deletionTimestamp"):
            daemons.setdefault(heard[address], set()).add(name)
    return {min(found): number for number, found in daemons.items() if len(found) == 1}
