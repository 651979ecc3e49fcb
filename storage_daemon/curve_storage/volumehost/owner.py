"""Record which cluster a volume host's root directory belongs to, and keep other clusters out of it.

A cluster is identified by the addresses of its MDS. On Kubernetes they contain the cluster's namespace and name. Unlike
the cluster ID, they are known while the MDS is unreachable. One common address is enough, so members can be added and
replaced.
"""

import fcntl
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from curve_storage.errors import InUse
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs
from curve_storage.volumehost.config import VolumeHostConfig

FILE_NAME: Final = "cluster"

_log = logs.get("volumehost")


def claim(config: VolumeHostConfig, mds: Sequence[str]) -> int:
    """Reserve the volume host's root directory for the cluster with these MDS addresses, and record them in it.

    Returns a descriptor whose lock keeps other clusters out until it is closed. A directory that names no cluster is
    adopted, and so is a directory that another cluster no longer uses. Raises InUse and OSError.
    """
    config.root.mkdir(parents=True, exist_ok=True, mode=0o700)
    descriptor = os.open(config.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        # Every running host holds a shared lock, so the exclusive lock proves that no other host is running. Only then
        # may the directory get its first or another owner. If a host is running, as during an upgrade, this step is
        # skipped, and the check below requires that both belong to the same cluster.
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _write_record(config, mds)
        # Converting a lock is not atomic, so the recorded MDS addresses are read again under the shared lock.
        fcntl.flock(descriptor, fcntl.LOCK_SH)
        recorded = _read_record(config)
        if recorded and set(recorded).isdisjoint(mds):
            raise _refusal(config, recorded, "whose volume host is running")
        # Update the recorded addresses during a handover too, so that they follow MDS members that are replaced one at
        # a time.
        if recorded:
            _write_record(config, mds)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def _read_record(config: VolumeHostConfig) -> list[str]:
    try:
        return (config.root / FILE_NAME).read_text(errors="replace").split()
    except FileNotFoundError:
        return []


def _write_record(config: VolumeHostConfig, mds: Sequence[str]) -> None:
    """Save the cluster's MDS addresses in the root directory.

    Raises InUse if it belongs to another cluster that still has volumes or mounts in it.
    """
    recorded = _read_record(config)
    if recorded == list(mds):
        return
    data = "".join(f"{address}\n" for address in mds).encode()
    # The directory has no owner yet, or belongs to this cluster, some of whose addresses have changed.
    if not recorded or not set(recorded).isdisjoint(mds):
        # A full disk must not keep a host from resuming the volumes that it already has.
        try:
            write_atomic(config.root / FILE_NAME, data)
        except OSError as error:
            _log.warning(
                "cannot record which cluster owns the volume host's root directory; continuing",
                root=str(config.root),
                reason=str(error),
            )
        return
    # The directory belongs to another cluster, and can be adopted only if that cluster has left nothing to resume.
    for directory in (config.volumes, config.mounts):
        if directory.is_dir() and os.listdir(directory):
            raise _refusal(config, recorded, f"which still has state in {directory}")
    # The other cluster's cached files could be mistaken for files of this one.
    with suppress(FileNotFoundError):
        shutil.rmtree(config.caches)
    write_atomic(config.root / FILE_NAME, data)


def _refusal(config: VolumeHostConfig, recorded: Sequence[str], reason: str) -> InUse:
    return InUse(
        f"cannot start: the directory belongs to another cluster (MDS {', '.join(recorded)}), {reason}",
        where=str(config.root),
        todo="Give each cluster its own directory (the Helm value `csi.dataDir`, or `root` of the volume host). "
        f"If it is the same cluster and all its MDS addresses have changed, delete {config.root / FILE_NAME}",
    )
