"""Which entry of the MDS is which daemon's. Pure.

The MDS knows a chunkserver or metaserver by the number on its disk, Kubernetes by its StatefulSet. Only the address of
a running pod joins the two, so the status remembers it for the time when the daemon is dead."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from curve_operator import names
from curve_operator.model.observed import Observed, is_up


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
    last = {name: int(item.get("id") or 0) for name, item in before.items()}
    earlier = set(last.values())
    runs = {number: name for name, number in running.items()}

    def missing(number: int) -> int:
        """Where a disk has taken another's name, the one that it has pushed out is missing in its place; 0: none."""
        passed = set()
        while number in runs and number not in passed:
            passed.add(number)
            number = last.get(runs[number], 0)
        return 0 if number in runs else number

    found = {}
    for name in {*before, *running}:
        replaces = list(before.get(name, {}).get("replaces") or ())
        # disks that have only changed their names among each other replace nothing
        if name in running and running[name] not in earlier:
            replaces.append(last.get(name, 0))
        left = (each for each in map(missing, replaces) if each and each not in observed.mds.retired)
        found[name] = Identity(running.get(name) or missing(last.get(name, 0)), tuple(dict.fromkeys(left)))
    return found


def _running(observed: Observed) -> dict[str, int]:
    """A pod that is ready has registered, and with that has taken its address from whoever had it before."""
    daemons: dict[int, set[str]] = {}
    for pod in observed.pods:
        name = (pod["metadata"].get("labels") or {}).get(names.LABEL_DAEMON)
        if name and is_up(pod) and (view := observed.view_of(name)) and view.serving:
            daemons.setdefault(view.id, set()).add(name)
    return {min(found): number for number, found in daemons.items() if len(found) == 1}
