"""Match the IDs that the MDS gives chunkservers and metaservers to their StatefulSets.

The MDS identifies a daemon by the ID stored on its disk, and Kubernetes by its StatefulSet. Only the IP address of a
running pod links the two, so the status records the ID for times when the daemon is down.

A disk that is exchanged for an empty one registers under a new ID. Its daemon then *replaces* the old ID, which must be
drained before the MDS retires it. An ID that merely appears under another name must not be drained.
"""

from __future__ import annotations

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
    before = status_entries(observed) if observed.status.cluster_id == observed.cluster_id else {}
    running = _running(observed)
    recorded_ids = {name: item.id for name, item in before.items()}
    all_recorded = set(recorded_ids.values())
    running_names = {daemon_id: name for name, daemon_id in running.items()}

    def find_absent_id(daemon_id: int) -> int:
        """Return the ID of the disk that is really absent, for a daemon that last had `daemon_id`, or 0 if none is.

        Device names can change, so that disk may now run under another daemon's name. It has then displaced the disk of
        that daemon, and the search continues with the displaced one.

        Suppose that daemon A had ID 1 and B had ID 2. Disk 2 fails, and after a reboot disk 1 has its device name, so B
        runs with ID 1 and A is down. `find_absent_id(1)` is then 2, which becomes the ID of A.
        """
        visited = set()
        while daemon_id in running_names and daemon_id not in visited:
            visited.add(daemon_id)
            daemon_id = recorded_ids.get(running_names[daemon_id], 0)
        return 0 if daemon_id in running_names else daemon_id

    found = {}
    for name in {*before, *running}:
        replaces = list(before[name].replaces) if name in before else []
        # Only an ID that no daemon had before is a new disk. Disks that have swapped names do not replace anything.
        if name in running and running[name] not in all_recorded:
            replaces.append(recorded_ids.get(name, 0))
        # An old disk may be running under another name. It must not be drained then, but the one that it displaced.
        absent_ids = dict.fromkeys(map(find_absent_id, replaces))
        unretired = tuple(each for each in absent_ids if each and each not in observed.mds.retired)
        current_id = running.get(name) or find_absent_id(recorded_ids.get(name, 0))
        found[name] = DaemonIds(id=current_id, replaces=unretired)
    return found


def _running(observed: ObservedCluster) -> dict[str, int]:
    """Return the ID of each daemon with a ready pod.

    A ready pod has registered with the MDS, which takes its address away from any previous holder.
    """
    daemons: dict[int, set[str]] = {}
    for pod in observed.pods:
        name = pod.metadata.labels.get(names.LABEL_DAEMON)
        if name and is_up(pod) and (view := observed.view_of(name)) and view.serving:
            daemons.setdefault(view.id, set()).add(name)
    # An ID that matches several pods is ambiguous, and is left out.
    return {min(found): daemon_id for daemon_id, found in daemons.items() if len(found) == 1}
