"""What a restore tells a person. A finding stays, and the cluster counts as degraded, until somebody accepts it."""

from __future__ import annotations

from curve_storage.mds.state.records import Finding
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.units import format_size

FOLDER = "/lost+found"
VOLUME, RECYCLED, FILESYSTEM = "volume_found", "volume_recycled", "filesystem_found"


def volume_found(volume: int, path: str, *, told: bool) -> Finding:
    if told:
        text = f"volume {volume} was made after the backup. Its writer has said what it is, and it is back as {path}"
    else:
        text = (
            f"volume {volume} was made after the backup, and is now {path}. Its name and size are not known. Keep it: "
            f"curve metadata adopt {volume} PATH --size SIZE. Or remove it: curve volume delete {volume}"
        )
    return Finding(kind=VOLUME, id=volume, message=text)


def volume_grown(volume: int, path: str, size: int) -> Finding:
    text = (
        f"{path} was extended after the backup. It has {format_size(size)} now, up to its last data; if it was larger: "
        f"curve volume extend {volume} SIZE"
    )
    return Finding(kind="volume_grown", id=volume, message=text)


def attachment_lost(volume: int, path: str) -> Finding:
    text = (
        f"{path} was used after the backup, and no node has said that it holds it. If one does, attach it there again; "
        "on Kubernetes: stop its pod until the VolumeAttachment is gone"
    )
    return Finding(kind="attachment_lost", id=volume, message=text)


def volume_recycled(volume: int, path: str) -> Finding:
    text = (
        f"{path} is in the recycle bin, and may have been recovered after the backup. It is kept until this is "
        f"accepted; if it is needed: curve volume recover {volume}"
    )
    return Finding(kind=RECYCLED, id=volume, message=text)


def data_unplaced(volume: int, path: str, chunks: int) -> Finding:
    text = (
        f"{path} LACKS DATA: {chunks} chunks, allocated after the backup by an MDS of an earlier version, do not tell "
        "their place in it, and read as zeros. Restore a later backup, or the volume's contents from a copy"
    )
    return Finding(kind="data_unplaced", id=volume, message=text)


def chunks_invented(volume: int, chunks: int) -> Finding:
    text = (
        f"volume {volume} has written {chunks} chunks with ids that the MDS cannot have allocated. The restore did not "
        "raise its counters to them. Check the MDS's clock, and whether a node that used the volume is compromised"
    )
    return Finding(kind="chunks_invented", id=volume, message=text)


def chunks_nameless(chunks: int) -> Finding:
    text = (
        f"{chunks} chunks were written after the backup and no longer tell their volume, which LACKS DATA. They are "
        "kept. Restore a later backup, or check the contents of the volumes"
    )
    return Finding(kind="chunks_nameless", id=0, message=text)


def copysets_skipped(pool: int, names: str) -> Finding:
    text = (
        f"copysets {names} have not answered, and were skipped. Any volume may LACK DATA that it has put there after "
        "the backup"
    )
    return Finding(kind="copysets_skipped", id=pool, message=text)


def pool_found(pool: int, name: str) -> Finding:
    return Finding(kind="pool_found", id=pool, message=f"pool {pool} was made after the backup; it is in use as {name}")


def chunkserver_gone(chunkserver: int, name: str) -> Finding:
    text = (
        f"{name} is silent and holds no copysets. If it was retired after the backup, do that again: "
        f"curve chunkserver drain {chunkserver}"
    )
    return Finding(kind="chunkserver_gone", id=chunkserver, message=text)


def filesystem_found(filesystem: int, partitions: tuple[CopysetKey, ...]) -> Finding:
    text = (
        f"file system {filesystem} was made after the backup; its name and store are not known. Keep it: "
        f"curve metadata adopt-fs {filesystem} NAME --store STORE. To remove it, adopt it and use curve fs delete"
    )
    return Finding(kind=FILESYSTEM, id=filesystem, message=text, partitions=partitions)


def filesystem_deleted(filesystem: int, name: str, objects: str) -> Finding:
    text = f"file system {name} was deleted after the backup. If that was cut short, objects are left in {objects}"
    return Finding(kind="filesystem_deleted", id=filesystem, message=text)
