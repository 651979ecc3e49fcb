"""Match the IDs that the MDS gives chunkservers and metaservers to their StatefulSets.

The MDS identifies a daemon by the ID stored on its disk, and Kubernetes by the name of its StatefulSet. Only the IP
address of a running pod links the two, so the status records the ID for times when the daemon is down.

A disk that is exchanged for an empty one registers under a new ID. Its daemon then *replaces* the old ID, which is
drained. But device names can also change in a reboot, so that a disk merely appears under another daemon. Such a disk
must not be drained. If the status records ID 1 for daemon A and ID 2 for daemon B:

    Event                                         A runs with   B runs with   Result
    A is down                                     -             2             A has 1
    A's disk is exchanged                         3             2             A has 3, and replaces 1
    The disks swap names                          2             1             A has 2, B has 1
    Disk 2 fails, and disk 1 takes its name       -             1             A has 2, B has 1
    Then A gets an empty disk                     3             1             A has 3, and replaces 2
"""

from collections.abc import Mapping
from dataclasses import dataclass

from curve_operator import names
from curve_operator.api.cluster_status import DiskStatus
from curve_operator.model.observed import ObservedCluster, is_up


@dataclass(frozen=True)
class DaemonIds:
    """A daemon's ID in the MDS.

    Attributes:
        id: The current ID, or 0 if unknown.
        replaces: The IDs of the disks that this daemon had before, until the MDS retires them.
    """

    id: int = 0
    replaces: tuple[int, ...] = ()


def status_entries(observed: ObservedCluster) -> dict[str, DiskStatus]:
    """Return each daemon's entry in the resource's status, by name."""
    return {item.name: item for item in (*observed.status.disks, *observed.status.metaservers)}


def match_daemon_ids(observed: ObservedCluster) -> dict[str, DaemonIds]:
    """Return the IDs of all chunkservers and metaservers, by name. No two daemons get the same ID."""
    # IDs that were recorded for another cluster ID mean nothing to this MDS.
    entries = status_entries(observed) if observed.status.cluster_id == observed.cluster_id else {}
    recorded = {name: entry.id for name, entry in entries.items()}
    running = _running(observed)
    # For each ID that is running, the ID that its present daemon had before.
    displaced = {daemon_id: recorded.get(name, 0) for name, daemon_id in running.items()}
    recorded_ids = set(recorded.values())

    found = {}
    for name in {*recorded, *running}:
        last_id = recorded.get(name, 0)
        old_ids = list(entries[name].replaces) if name in entries else []
        has_new_disk = name in running and running[name] not in recorded_ids
        if has_new_disk:
            old_ids.append(last_id)
        absent_ids = dict.fromkeys(_find_absent_id(each, displaced) for each in old_ids)
        replaces = tuple(each for each in absent_ids if each and each not in observed.mds.retired)
        found[name] = DaemonIds(id=running.get(name) or _find_absent_id(last_id, displaced), replaces=replaces)
    return found


def _find_absent_id(daemon_id: int, displaced: Mapping[int, int]) -> int:
    """Return the ID of the disk that is really absent when a daemon no longer runs with `daemon_id`, or 0 if none is.

    That is `daemon_id` itself, unless this disk now runs under another daemon. The search then continues with the disk
    that it has displaced there. In the fourth row of the table, A has lost disk 1, which has displaced disk 2 at B.
    """
    visited = set()
    while daemon_id in displaced:
        # The disks have only swapped names, and all of them are running.
        if daemon_id in visited:
            return 0
        visited.add(daemon_id)
        daemon_id = displaced[daemon_id]
    return daemon_id


def _running(observed: ObservedCluster) -> dict[str, int]:
    """Return the ID of each daemon with a ready pod.

    A ready pod has registered with the MDS, which takes its address away from any previous holder.
    """
    names_by_id: dict[int, set[str]] = {}
    for pod in observed.pods:
        name = pod.metadata.labels.get(names.LABEL_DAEMON)
        if not name or not is_up(pod):
            continue
        # `view_of` finds the MDS's report on the daemon at the pod's address.
        if (view := observed.view_of(name)) and view.serving:
            names_by_id.setdefault(view.id, set()).add(name)
    # An ID that matches several daemons is ambiguous, and is left out.
    return {matches.pop(): daemon_id for daemon_id, matches in names_by_id.items() if len(matches) == 1}
