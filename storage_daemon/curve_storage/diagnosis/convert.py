"""Convert the replies of the daemons to the records of `model`, from which findings and the dashboard are derived."""

from typing import Final

from curve_storage.diagnosis import model
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.model.lost_ranges import LOST_LABEL
from curve_storage.model.pool_names import machine_of
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.proto import backups_pb2, filesystems_pb2, replications_pb2, snapshots_pb2
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.telemetry.claims import claim_of

_SILENT_STATES: Final = {pb.ONLINE_STATE_UNSTABLE: "unstable", pb.ONLINE_STATE_OFFLINE: "offline"}
_DISK_STATES: Final = {pb.DISK_STATE_FULL: "full", pb.DISK_STATE_FORMATTING: "formatting"}


def _short_name(enum_name: str) -> str:
    return enum_name.rpartition("_")[2].lower()


def _reason(item: pb.Reason) -> model.Reason:
    return model.Reason(
        code=item.code, message=item.message, critical=item.critical, disk=item.chunkserver_id, pool=item.pool_id,
        volumes=tuple(item.volume_ids), filesystems=tuple(item.filesystems),
    )  # fmt: skip


def status(item: pb.StatusReply) -> model.Status:
    return model.Status(
        cluster_id=item.cluster_id,
        health=item.health,
        reasons=[_reason(each) for each in item.reasons],
        notices=[_reason(each) for each in item.notices],
        leader=next((each.name for each in item.mds if each.leader), ""),
        members=[each.name for each in item.mds],
        copysets=item.copysets,
        copysets_healthy=item.copysets_healthy,
        copysets_available=item.copysets_available,
        versions=sorted({*item.versions, item.mds_version} - {""}),
        feature_level=item.feature_level.level,
        feature_level_note=item.feature_level.note,
        is_feature_level_blocked=item.feature_level.is_blocked,
    )


def pool(item: pb.Pool) -> model.Pool:
    return model.Pool(
        id=item.id,
        name=item.name,
        kind=_short_name(pb.PoolKind.Name(item.kind)),
        replicas=item.replicas,
        capacity=item.capacity,
        allocated=item.allocated,
        used=item.used if item.HasField("used") else None,
        offline=item.offline,
    )


def disk(item: pb.ChunkServer) -> model.Disk:
    state = _SILENT_STATES.get(item.online) or _DISK_STATES.get(item.disk, "online")
    return model.Disk(
        id=item.id,
        node=machine_of(item.server, item.zone),
        zone=item.zone,
        kind=_short_name(pb.PoolKind.Name(item.kind)),
        pool=item.pool,
        address=item.address,
        path=item.disk_path,
        state="error" if item.disk == pb.DISK_STATE_ERROR else state,
        draining=item.admin == pb.ADMIN_STATE_PENDING,
        capacity=item.capacity,
        used=item.used if item.HasField("used") else None,
        copysets=item.copysets,
        leaders=item.leaders,
        version=item.version,
    )


def replica_set(item: pb.ReplicaSet) -> model.ReplicaSet:
    """Convert a *replica set*: the copysets of a pool that are on the same disks and in the same state."""
    return model.ReplicaSet(
        pool=item.pool_id,
        disks=tuple(item.members),
        healthy=tuple(item.healthy),
        available=item.available,
        copysets=item.copysets,
        zones=item.zones,
    )


def volume(item: pb.Volume, placement: pb.PlacementReply) -> model.Volume:
    """Convert a block volume.

    `held` is the space that only its snapshots need, `holder` who may write to it, `placement` a bitmap of its replica
    sets, and `store` the object store that lives on it, if any. `shared` means that several nodes can attach it.
    """
    namespace, claim, persistent_volume = claim_of(item.labels)
    return model.Volume(
        path=item.original_path or item.path,
        id=item.id,
        namespace=namespace,
        claim=claim,
        persistent_volume=persistent_volume,
        pool=item.pool,
        size=item.size,
        allocated=item.space.allocated if item.space.measured else None,
        held=item.space.held if item.space.measured else None,
        nodes=holder_messages.list_nodes(item),
        holder=holder_messages.decode(item.holder),
        shared=bool(item.shared),
        iops_limit=item.throttle.iops,
        bandwidth_limit=item.throttle.bytes_per_second,
        placement=placement.volumes.get(item.id, b""),
        store=item.labels.get(VOLUME_LABEL, ""),
        restored_percent=item.restore.percent if item.restore.task else None,
        restore_problem=item.restore.problem,
        lost_ranges=item.labels.get(LOST_LABEL, ""),
        encrypted=item.encrypted,
        created=item.created_ms / 1000,
        deleted=item.deleted_ms / 1000,
    )


def _mount(item: filesystems_pb2.Mount) -> model.Mount:
    return model.Mount(
        node=item.node, path=item.path, read_only=item.read_only, id=f"{item.id:016x}", silent=item.silent_ms / 1000
    )


def filesystem(item: filesystems_pb2.Filesystem, placement: pb.PlacementReply) -> model.Filesystem:
    stores = StoreTable.decode(item.store_table)
    return model.Filesystem(
        id=item.id,
        name=item.name,
        status=_short_name(filesystems_pb2.FilesystemStatus.Name(item.status)),
        stores=[stores.locations(item.store)[each] for each in stores.active],
        partitions=len(item.partitions),
        encrypted=item.encrypted,
        mounts=[_mount(each) for each in item.mounts],
        placement=placement.filesystems.get(item.id, b""),
        created=item.created_ms / 1000,
    )


def is_restorable(item: snapshots_pb2.Snapshot) -> bool:
    """Return whether a block snapshot can be offered to users for a restore.

    Hidden snapshots, those of deleted volumes, and those that the snapshotclone service manages cannot.
    """
    return not (item.hidden or item.volume_deleted or any(key.startswith("snapshotclone.") for key in item.labels))


def snapshot(item: snapshots_pb2.Snapshot) -> model.Snapshot:
    return model.Snapshot(path=item.volume_path, name=item.name, size=item.size, created=item.created_ms / 1000)


def backup(latest: backups_pb2.LatestBackup) -> model.Backup:
    item = latest.backup
    return model.Backup(
        id=item.id,
        path=item.volume_path,
        name=item.name,
        state=_short_name(backups_pb2.State.Name(item.state)),
        percent=item.percent,
        stored_bytes=item.stored_bytes,
        created=item.created_ms / 1000,
        error=item.error.what,
        series=latest.series,
        verified=latest.verified_ms / 1000,
        damaged=latest.damaged,
        lost_ranges=item.lost_ranges,
    )


def standby_copies(item: replications_pb2.Replication) -> list[model.StandbyCopy]:
    if item.phase == replications_pb2.PHASE_DELETING:
        return []
    is_failing = item.phase in (replications_pb2.PHASE_FAILING, replications_pb2.PHASE_SUPERSEDED)
    return [
        model.StandbyCopy(
            volume_id=each.volume_id,
            # `last_point` is the latest instant whose data the standby site has. A volume that has joined the
            # replication since then is not part of it, and has no snapshot number (`sn`) yet.
            taken=item.last_point.taken_ms / 1000 if each.sn else 0.0,
            age=item.age_seconds,
            interval=item.interval_seconds,
            is_failing=is_failing or bool(each.problem),
            error=each.problem or item.message,
        )
        for each in item.volumes
        if each.volume_id
    ]


def move(item: pb.OperatorInfo) -> model.Move:
    """Convert a running change of a copyset's replicas or leader. It is unrelated to the Kubernetes operator."""
    copyset = f"{item.pool_id}/{item.copyset_id}"
    return model.Move(copyset=copyset, scheduler=item.scheduler, step=item.step, started=item.started_ms / 1000)
