"""Predict what the loss or the drain of a node or disk would do to the claims (PVCs).

The prediction has two parts: which claims would lose their quorum or a replica, and whether the other disks could take
the lost replicas. Both use *replica sets*, each of which stands for a number of `copysets` that have the same `disks`,
of which the same ones are `healthy`, and that must span a given number of `zones`.

`state.unknown` names the fields of the state that could not be read, each with the reason. `state.volumes_on` returns
the names of the claims with data in a replica set that passes the given test.
"""

from curve_storage.diagnosis.model import ClusterState, Disk, ReplicaSet
from curve_storage.diagnosis.report import Impact
from curve_storage.errors import InvalidArgument, NotFound, Unavailable
from curve_storage.units import format_size


def assess_impact(state: ClusterState, target: str) -> Impact:
    """Return the impact of losing `target`, which is node/NAME or disk/ID, on top of the present failures.

    Raises:
        InvalidArgument: The target is malformed.
        NotFound: There is no such node or disk.
        Unavailable: The state lacks facts that the answer needs.
    """
    kind, _, name = target.partition("/")
    if kind not in ("node", "disk") or not name:
        raise InvalidArgument(f"{target!r} is neither a node nor a disk", todo="Use node/NAME or disk/ID")
    for part in ("disks", "replica_sets", "volumes", "filesystems"):
        if part in state.unknown:
            raise Unavailable(f"cannot assess the impact of {target}: {state.unknown[part]}")
    # A newly elected MDS does not know yet which replicas are healthy.
    if state.replica_doubt:
        raise Unavailable(f"cannot assess the impact of {target}: {state.replica_doubt}")
    lost = {disk.id: disk for disk in state.disks if name == (disk.node if kind == "node" else str(disk.id))}
    attached = [volume.name for volume in state.volumes if kind == "node" and name in volume.nodes]
    nodes = [f"node/{node.name}" for node in state.kubernetes.nodes] if state.kubernetes else []
    if not lost and not attached and target not in nodes:
        raise NotFound(f"there is no {kind} {name}", todo="List the disks and their nodes: curve chunkserver list")

    def is_affected(each: ReplicaSet) -> bool:
        return not lost.keys().isdisjoint(each.disks)

    def loses_quorum(each: ReplicaSet) -> bool:
        survivors = set(each.healthy) - lost.keys()
        return is_affected(each) and len(survivors) <= len(each.disks) // 2

    stopped = state.volumes_on(loses_quorum)
    # Volumes that are not PVCs, such as object stores, are reported only if they stop, and in a list of their own.
    others = state.names_without_claim()
    used = _estimate_use(state)
    is_known = lost.keys() <= used.keys()
    obstacle = _find_obstacle(state, lost, used)
    return Impact(
        target=target,
        disks=sorted(lost),
        stopped=[name for name in stopped if name not in others],
        other_stopped=[name for name in stopped if name in others],
        degraded=sorted(set(state.volumes_on(is_affected)).difference(stopped, others)),
        attached=[name for name in attached if name not in others],
        bytes_to_copy=sum(used[disk] for disk in lost) if is_known else None,
        fits=not obstacle,
        obstacle=obstacle,
    )


def _estimate_use(state: ClusterState) -> dict[int, int]:
    """Return the used bytes of each disk by ID. Unknown ones are estimated from the disk's peers, or left out."""
    used = {disk.id: disk.used for disk in state.disks if disk.used is not None}
    per_copyset = {disk.id: disk.used // max(disk.copysets, 1) for disk in state.disks if disk.used is not None}
    for disk in state.disks:
        if disk.used is None:
            # For each replica set of this disk, every member with a known usage gives one estimate of the set's bytes.
            # Add up the largest estimate of each set, provided that every set has one.
            sets = [each for each in state.replica_sets if disk.id in each.disks]
            sizes = [[per_copyset[peer] * each.copysets for peer in each.disks if peer in per_copyset] for each in sets]
            if all(sizes):
                used[disk.id] = sum(map(max, sizes))
    return used


def _find_obstacle(state: ClusterState, lost: dict[int, Disk], used: dict[int, int]) -> str:
    """Place each lost replica on the eligible disk with the most free space, and say why that fails, if it does.

    The replicas on a disk are assumed to have the same size.
    """
    if unknown := [disk for disk in lost.values() if disk.id not in used]:
        return f"it is unknown how much data {unknown[0]} holds"
    disks = {disk.id: disk for disk in state.disks}
    usable = [d for d in state.disks if d.id not in lost and d.state in ("online", "formatting") and not d.draining]
    free = {disk.id: disk.capacity - used.get(disk.id, disk.capacity) for disk in usable}
    for each in state.replica_sets:
        leaving = [lost[member] for member in each.disks if member in lost]
        if not leaving:
            continue
        for _ in range(each.copysets):
            members = [disks[member] for member in each.disks if member in disks and member not in lost]
            for source in leaving:
                eligible = [disk for disk in usable if _may_replace(disk, source, members, each)]
                if not eligible:
                    return f"no other disk in a suitable zone can take the replicas of {source}"
                chosen = max(eligible, key=lambda disk: free[disk.id])
                free[chosen.id] -= used[source.id] // max(source.copysets, 1)
                members.append(chosen)
    # Replicas were placed even where they did not fit, so the negative balances add up to the missing space.
    missing = -sum(min(space, 0) for space in free.values())
    return f"the disks in suitable zones lack {format_size(missing)}" if missing else ""


def _may_replace(disk: Disk, source: Disk, members: list[Disk], replica_set: ReplicaSet) -> bool:
    """Return whether `disk` can take the replica of `source` in a copyset whose other members are `members`."""
    if (disk.kind, disk.pool) != (source.kind, source.pool) or disk in members:
        return False
    zones = {member.zone for member in members}
    missing_zones = replica_set.zones - len(zones)
    missing_replicas = len(replica_set.disks) - len(members)
    # A zone may be used twice only if the replicas placed after this one can still supply all missing zones. With three
    # replicas in two zones, survivors in A and B allow any zone, but survivors in A and A require a new one.
    needs_new_zone = missing_zones >= missing_replicas
    return not (needs_new_zone and disk.zone in zones)
