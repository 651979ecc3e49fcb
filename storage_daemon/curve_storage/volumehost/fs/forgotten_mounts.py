"""Release the mounts that the MDS lists for this node, but of which the node has no state any more.

The MDS knows a node by its name. If the node is erased and joins again under that name, its earlier mounts would stay
registered forever. They would keep their file system from being deleted and its stores from being drained. Once a mount
is released, the maintenance worker ends its sessions, which frees its locks and its exclusive access to directories.

No writes are lost by this: whatever such a mount had not sent was in its directory, which is gone.
"""

from collections.abc import Callable
from typing import Final

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs
from curve_storage.volumehost.config import VolumeHostConfig

MIN_SILENCE_SECONDS: Final = 30.0
"""How long a mount must have been silent before it is released.

A running mount contacts the MDS at least every ten seconds. If such a mount has no state here, it runs on another
machine with the same node name, and must be left alone.
"""
_INTERVAL: Final = 5.0
_MAX_LISTINGS: Final = 24
"""How often the mounts are listed. A dead one reaches MIN_SILENCE_SECONDS, even if a new MDS leader counts from 0."""
_MAX_RETRY_INTERVAL: Final = 60.0

_log = logs.get("mounts")


async def release_forgotten_mounts(config: VolumeHostConfig, mds: Callable[[], MdsClient]) -> None:
    """Release the silent mounts without a state directory that this node had when the volume host started.

    This ends after two minutes at most. A mount that is still running by then belongs to another machine, and must not
    be released if it falls silent later, during an outage.
    """
    candidates: set[int] | None = None
    listings = 0

    async def release_silent() -> None:
        nonlocal candidates, listings
        listed = await mds().filesystems.ListNodeMounts(pb.NodeRequest(node=config.node))
        if candidates is None:
            candidates = {each.id for each in listed.mounts}
        # A mount's directory is created before it registers, so the directories must be read after the MDS's list.
        forgotten = [each for each in listed.mounts if each.id in candidates and not _has_directory(config, each.id)]
        silent = [each for each in forgotten if each.silent_ms >= 1000 * MIN_SILENCE_SECONDS]
        for mount in silent:
            await mds().filesystems.ReleaseMount(pb.ReleaseRequest(mount_id=mount.id))
            _log.warning("released a mount whose state this node has lost", mount=f"{mount.id:016x}", path=mount.path)
        if len(silent) == len(forgotten):
            raise StopRepeating
        listings += 1
        if listings >= _MAX_LISTINGS:
            _log.warning("live mounts have no state on this node; check that its name is unique", node=config.node)
            raise StopRepeating

    await repeat(
        "forgotten mounts",
        release_silent,
        interval=_INTERVAL,
        retry=Backoff(1.0, _MAX_RETRY_INTERVAL),
        log=_log,
        failure="failed to compare this node's mounts with those that the MDS lists; retrying",
    )


def _has_directory(config: VolumeHostConfig, mount_id: int) -> bool:
    """Return whether a mount has a state directory. Raises OSError if that cannot be determined."""
    try:
        (config.mounts / f"{mount_id:016x}").stat()
    except FileNotFoundError:
        return False
    return True
