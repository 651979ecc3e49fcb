"""Turn the health reasons of the MDS into findings, by adding the claims that each one affects.

A *health reason* is a problem that the MDS has found itself, and a *notice* is a similar report that does not affect
the cluster's health. A *claim* is a PVC, or a volume that has none. The *places* of a finding are paths such as
node/NAME/COMPONENT or pool/NAME. `diagnosis.causes` treats one finding as the effect of another only if their places
overlap or, if one has none, if it is about the same claims.

The *observer* is the program that has collected the `ClusterState`, such as `kubectl curve doctor`.
"""

from collections.abc import Iterator
from typing import Final

from curve_storage.diagnosis.catalog import entries, make_finding, remedy, remedy_for_erased_disks, threshold
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.model import Backup, ClusterState, Disk, Reason
from curve_storage.diagnosis.rates import disk_ids
from curve_storage.diagnosis.report import CRITICAL, WARNING, Finding
from curve_storage.diagnosis.rules.nodes import find_silent_nodes
from curve_storage.model.pool_names import is_local_pool
from curve_storage.untrusted import shell_word

_SILENT_MOUNT_SECONDS: Final = threshold("mount_silent", "minutes") * 60
_RESCUE_REMEDY: Final = "No disk is down, so wait for the rescue to finish. `curve rescue` shows its progress."


def check_mds(state: ClusterState) -> Iterator[Finding]:
    """Yield a finding for each health reason, notice and failed backup, or one that says that no MDS answers."""
    if state.dns_error:
        yield _report_dns_outage(state)
    if state.status is None:
        if not state.dns_error:
            yield _report_outage(state)
        return
    disks = {disk.id: disk for disk in state.disks}
    pools = {pool.id: pool.name for pool in state.pools}
    # The disks whose daemons have answered a request for their metrics.
    running = set(disk_ids(state).values())
    erased = [each.disk for each in state.status.reasons if each.code == "disk_erased"]
    for reason in (*state.status.reasons, *state.status.notices):
        code = reason.code if reason.code in entries() else "other_reason"
        if reason.disk:
            subject = f"disk/{reason.disk}"
        elif reason.pool:
            subject = f"pool/{reason.pool}"
        else:
            subject = "cluster"
        advice = remedy_for_erased_disks(erased) if code == "disk_erased" else remedy(code)
        # A finding shows its remedy separately, so do not repeat it in the evidence.
        evidence = reason.message.removesuffix(f". {advice}")
        name, places = _locate(code, disks.get(reason.disk), pools.get(reason.pool, ""))
        finding = make_finding(code, subject, evidence, _find_affected(state, reason), name=name, places=places)
        finding.remedy = _RESCUE_REMEDY if code == "copyset_unavailable" and _is_rescuing(state) else advice
        if reason.critical:
            finding.severity = CRITICAL
        if code in ("chunkserver_unstable", "chunkserver_offline") and reason.disk in running:
            finding.evidence += ". Its process still serves metrics, so check its network connection to the MDS first"
        yield finding
    latest = {backup.path: backup for backup in sorted(state.backups, key=lambda backup: backup.created)}
    for volume in state.volumes:
        if volume.restore_problem:
            yield make_finding("restore_waiting", f"volume/{volume.id}", volume.restore_problem, [volume.name])
        if volume.lost_ranges:
            yield make_finding(
                "volume_lacks_blocks", f"volume/{volume.id}", f"bytes {volume.lost_ranges}", [volume.name]
            )
        if (backup := latest.get(volume.path)) and backup.state == "failed" and not backup.damaged:
            yield make_finding("backup_failed", f"backup/{backup.id}", f"{backup.name}: {backup.error}", [volume.name])
        elif backup and backup.lost_ranges:
            evidence = f"{backup.name} lacks bytes {backup.lost_ranges}"
            yield make_finding("backup_lacks_blocks", f"backup/{backup.id}", evidence, [volume.name])
    yield from _check_damaged_backups(state)
    yield from _check_mounts(state)
    if state.status.is_feature_level_blocked:
        yield make_finding("upgrade_unfinished", "cluster", state.status.feature_level_note)


def _is_rescuing(state: ClusterState) -> bool:
    """Return whether all disks work, and each copyset without a quorum still has a member that has left the cluster."""
    if not state.disks or any(disk.state != "online" for disk in state.disks):
        return False
    present = {disk.id for disk in state.disks}
    unavailable = [each for each in state.replica_sets if not each.available]
    return bool(unavailable) and not any(present.issuperset(each.disks) for each in unavailable)


def _check_mounts(state: ClusterState) -> Iterator[Finding]:
    """Yield a finding for each mount that is still registered although it no longer contacts the MDS."""
    for filesystem in state.filesystems:
        for mount in filesystem.mounts:
            if mount.silent >= _SILENT_MOUNT_SECONDS:
                # Only a mount that a restore of the metadata has found lacks a node.
                where = f"node {mount.node}" if mount.node else "an unknown node"
                evidence = (
                    f"the mount on {where} has been silent for {mount.silent / 60:.0f} minutes. To release it: "
                    f"curve fs release {shell_word(filesystem.name)} {shell_word(mount.id)}"
                )
                yield make_finding("mount_silent", f"mount/{mount.id}", evidence, name=filesystem.name)


def _check_damaged_backups(state: ClusterState) -> Iterator[Finding]:
    """Yield one finding for each volume that has missing or damaged backups, even if the volume no longer exists."""
    by_series: dict[str, list[Backup]] = {}
    for backup in state.backups:
        # A backup that only lacks bad blocks of its volume has a finding of its own.
        if backup.damaged and (backup.error or not backup.lost_ranges):
            by_series.setdefault(backup.series, []).append(backup)
    names = {volume.backup_series: [volume.name] for volume in state.volumes if volume.backup_series}
    for series, backups in by_series.items():
        newest = max(backups, key=lambda backup: backup.created)
        others = f" (and {len(backups) - 1} older)" if len(backups) > 1 else ""
        evidence = f"{newest.path}@{newest.name}{others}: {newest.error or 'a verification has found damage'}"
        yield make_finding("backup_damaged", f"backup/{newest.id}", evidence, names.get(series, []))


def _report_dns_outage(state: ClusterState) -> Finding:
    # Until Kubernetes notices that a node has failed, it sends a share of all lookups to the DNS server on that node.
    ready = {node.name for node in state.kubernetes.nodes if node.ready} if state.kubernetes else set()
    places = [f"node/{name}/dns" for name in sorted(ready & find_silent_nodes(state))]
    claims = [volume.name for volume in state.volumes]
    finding = make_finding("dns_unavailable", "cluster", state.dns_error, claims, places=places or ["cluster"])
    # Kubernetes notices the failed node within a minute. If the MDS still answers, a lookup that happened to go to that
    # node must not make the node's failure look critical.
    if places and state.status:
        finding.severity = WARNING
    return finding


def _report_outage(state: ClusterState) -> Finding:
    """Return why the MDS's status is missing, which may be a fault of the cluster or only of the observer."""
    claims = [volume.name for volume in state.volumes]
    evidence = state.unknown.get("status", "")
    if (etcd_up := state.values("curve_mds_etcd_up")) and not any(etcd_up):
        evidence = "no running MDS gets an answer from etcd"
        return make_finding("etcd_unavailable", "cluster", evidence, claims, places=_find_failed_pods(state, "etcd"))
    if not _is_outage_confirmed(state):
        return make_finding("mds_unknown", "cluster", evidence, places=_find_failed_pods(state, "controller"))
    return make_finding("mds_unreachable", "cluster", evidence, claims, places=_find_failed_pods(state, "etcd", "mds"))


def _is_outage_confirmed(state: ClusterState) -> bool:
    """Return whether the MDS is known to be down, as opposed to being out of the observer's reach."""
    objects = state.kubernetes
    # A scrape is a request for one daemon's metrics. If all have failed, and an unreachable kubelet explains none of
    # the failures, the fault may be in the observer's own connection.
    is_cut_off = bool(state.scrapes) and all(each.error and not each.kubelet_unreachable for each in state.scrapes)
    # A request that was sent over a working connection and failed confirms the outage. Outside Kubernetes, that
    # request is taken as the only evidence.
    if objects is None or (state.is_mds_asked and not is_cut_off):
        return True
    # The request proves nothing, so use the metrics and the pods. This metric is 1 at the leader and 0 at a standby.
    leaders = state.values("curve_mds_leader")
    if any(leaders) or "pods" in objects.unknown:
        return False
    suspect = {node.name for node in objects.nodes if node.is_suspect}
    running = [pod for pod in objects.pods if pod.component == "mds" and pod.ready and pod.node not in suspect]
    # Each value in `leaders` is from an MDS that says that it does not lead. The outage is certain if every MDS that
    # may be running has said so.
    return len(leaders) >= len(running)


def _find_failed_pods(state: ClusterState, *components: str) -> list[str]:
    """Return the places of the components' failed pods, which let a failed node explain a finding."""
    objects = state.kubernetes or Kubernetes()
    # The pods of a node that has lost its power remain ready for almost a minute.
    silent = {node.name for node in objects.nodes if node.is_suspect}
    silent |= find_silent_nodes(state)
    pods = (pod for pod in objects.pods if pod.component in components and (pod.node or pod.required_node))
    # Without a failed pod, use a place that no node contains, because a finding without any is matched by its claims.
    return [pod.place for pod in pods if not pod.ready or pod.node in silent] or ["cluster"]


def _locate(code: str, disk: Disk | None, pool: str) -> tuple[str, list[str]]:
    """Return the name and the places of the finding for a reason about this disk or pool."""
    if disk is None:
        return pool, [f"pool/{pool}"] if pool else []
    # The summary of this finding names the pool, whose writes wait for the full disk.
    if code == "disk_full":
        return disk.pool, [disk.place, f"pool/{disk.pool}"]
    return disk.name, [disk.place]


def _find_affected(state: ClusterState, reason: Reason) -> list[str]:
    """Return the claims that a health reason concerns. If it names no volume, disk or pool, its code decides."""
    # `local_volumes_unavailable` always lists its volumes, so an empty list means none, not the whole pool.
    if reason.volumes or reason.filesystems or reason.code == "local_volumes_unavailable":
        return [
            each.name for each in state.volumes if each.id in reason.volumes or each.filesystem in reason.filesystems
        ]
    if reason.disk:
        return state.volumes_on_disk(reason.disk)
    if reason.pool:
        return state.volumes_on(lambda each: each.pool == reason.pool)
    local = {disk.id for disk in state.disks if is_local_pool(disk.pool)}
    match reason.code:
        case "copyset_unavailable":
            # The copysets of local volumes have their own reason, `local_volumes_unavailable`.
            return state.volumes_on(lambda each: not each.available and local.isdisjoint(each.disks))
        case "replica_lost" | "copyset_degraded" | "recovery_stuck" | "scheduler_off":
            return [volume.name for volume in state.volumes if (volume.healthy_replicas or 0) < volume.replicas]
        case "zone_shared":
            zones = {disk.id: disk.zone for disk in state.disks}
            return state.volumes_on(lambda each: len(set(map(zones.get, each.disks))) < each.zones)
    return [volume.name for volume in state.volumes] if reason.critical else []
