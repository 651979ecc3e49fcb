"""Run fstrim on the staged file systems of a node, so that deleted files leave the disks and later backups.

A file system is *staged* if the driver has mounted it once for the whole node, at its staging path. The mounts of the
pods are made from there.

A volume is trimmed in ranges with a pause between them. The offset is saved after each range, so a trim that an unmount
or a restart interrupts continues from there.
"""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec

from curve_csi.block.trim_schedule import TrimSchedule
from curve_csi.host import commands, mounts
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, Internal
from curve_storage.proto import volumehost_pb2 as host
from curve_storage.system import mountinfo
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs, metrics
from curve_storage.units import GiB, MiB

RANGE_BYTES = GiB
MIN_EXTENT_BYTES = MiB
"""Each free extent costs a replicated request, and smaller ones cannot free a chunk."""
RANGE_TIMEOUT_SECONDS = 600.0
_PAUSE_SECONDS = 0.25
_POLL_SECONDS = 60.0
_RETRY_SECONDS = 3600.0
_STAGING_NAME = "globalmount"
"""The kubelet stages each volume at HASH/globalmount. A trim through a pod's mount could delay that pod's deletion."""

_trims = metrics.counter("curve_csi_trims_total", "Scheduled trims of volumes that completed or failed", ("result",))
log = logs.get("curve_csi.block.trim")


class TrimGate:
    """Keeps fstrim away from a staging path that is being mounted or unmounted.

    The locks of CSI operations would not do, because they refuse the kubelet's call instead of giving it priority.
    Paths are compared by the name of their parent, since the kubelet's directory may be visible in several places.
    """

    def __init__(self) -> None:
        # A key appears once for each open `closed` context, so overlapping contexts do not reopen the gate early.
        self._closed: list[str] = []
        self._running: dict[str, asyncio.Task[int | None]] = {}

    @asynccontextmanager
    async def closed(self, staging: str) -> AsyncIterator[None]:
        """Block trims of a staging path while the context is open, and kill an fstrim that is already running there."""
        key = Path(staging).parent.name
        self._closed.append(key)
        try:
            if (task := self._running.get(key)) is not None:
                task.cancel()
                await asyncio.wait([task])
            yield
        finally:
            self._closed.remove(key)

    async def trim(self, staging: Path, offset: int, length: int) -> int | None:
        """Run fstrim on a byte range of a staged file system, and return the number of bytes that it reports.

        Returns None if the file system ends before the range. Raises InterruptedError if the path is being mounted or
        unmounted, or if that begins during the trim.
        """
        key = staging.parent.name
        if key in self._closed:
            raise InterruptedError
        task = self._running[key] = asyncio.create_task(_trim_range(staging, offset, length))
        try:
            await asyncio.wait([task])
        finally:
            del self._running[key]
            task.cancel()
        if task.cancelled():
            raise InterruptedError
        return task.result()


async def _trim_range(staging: Path, offset: int, length: int) -> int | None:
    """Trim a range, and return the bytes that fstrim reports, or None if the file system ends before the range."""
    options = ["--verbose", f"--offset={offset}", f"--length={length}", f"--minimum={MIN_EXTENT_BYTES}"]
    try:
        done = await commands.run(["env", "LC_ALL=C", "fstrim", *options], staging, deadline=RANGE_TIMEOUT_SECONDS)
    except Internal as error:
        # A file system that has yet to grow is smaller than its device.
        if offset and "Invalid argument" in error.what:
            return None
        raise
    found = re.search(r"(\d+) bytes", done.out)
    return int(found[1]) if found else 0


def _find_staging_path(attachment: host.Attachment) -> Path | None:
    """Return where the volume is staged, if it is healthy and has a writable file system."""
    if attachment.health != host.HEALTH_HEALTHY or not attachment.device:
        return None
    device = mounts.device_number(attachment.device)
    for mount in mountinfo.mounts():
        if mount.device_number == device and mount.target.name == _STAGING_NAME and not mount.read_only:
            return mount.target
    return None


class Trimmer:
    """Trims one volume at a time, each once in `interval` seconds, and keeps its progress in the file `state`."""

    def __init__(self, volumes: VolumeHostClient, gate: TrimGate, interval: float, state: Path, clock: Clock) -> None:
        self._host = volumes
        self._gate = gate
        self._interval = interval
        self._state = state
        self._clock = clock
        self._schedule = TrimSchedule(interval)
        self._retry_at: dict[int, float] = {}
        try:
            with suppress(FileNotFoundError):
                self._schedule = TrimSchedule(interval, state.read_bytes())
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning(
                "cannot read the progress of trims; no volume is trimmed before its next interval", reason=str(error)
            )
        self._saved = self._schedule.encode()

    async def run(self) -> None:
        """Trim volumes until the task is cancelled."""
        interval = min(_POLL_SECONDS, self._interval / 4)
        failure = "cannot list the volumes to trim; retrying"
        await repeat("trim", self.trim_due, interval=interval, log=log, failure=failure)

    async def trim_due(self) -> None:
        """Trim the volumes that are due. Raises CurveError if the volume host does not answer."""
        # A shared volume is a raw block device of several nodes, so the driver has staged no file system on it.
        volumes = [each.volume_id for each in await self._host.attachments() if not (each.read_only or each.shared)]
        self._schedule.observe(volumes, self._clock.wall())
        await self._save()
        self._retry_at = {volume: at for volume, at in self._retry_at.items() if at > self._clock.monotonic()}
        for volume in volumes:
            offset = self._schedule.due_offset(volume, self._clock.wall())
            if offset is None or volume in self._retry_at:
                continue
            try:
                with suppress(InterruptedError):
                    await self._trim(volume, offset)
            except (CurveError, OSError) as error:
                self._retry_at[volume] = self._clock.monotonic() + min(_RETRY_SECONDS, self._interval)
                _trims.labels("failed").inc()
                log.warning("failed to trim a volume; retrying within an hour", volume=volume, reason=str(error))

    async def _trim(self, volume: int, offset: int) -> None:
        length = RANGE_BYTES
        while (attachment := await self._host.find(volume)) and (staging := _find_staging_path(attachment)):
            trimmed = await self._gate.trim(staging, offset, length)
            note_progress()
            offset += length
            if trimmed is None or offset >= attachment.size:
                self._schedule.record_completion(volume, self._clock.wall())
                await self._save()
                _trims.labels("completed").inc()
                log.info("trimmed a volume", volume=volume, path=attachment.path)
                return
            self._schedule.record_progress(volume, offset)
            await self._save()
            # XFS in older kernels discards all of each free extent that overlaps the range. With a fixed length, it
            # would discard an extent of 100 GiB a hundred times. The next range is therefore as long as what this one
            # has discarded, rounded down to whole ranges.
            length = max(1, trimmed // RANGE_BYTES) * RANGE_BYTES
            await asyncio.sleep(_PAUSE_SECONDS)

    async def _save(self) -> None:
        if (encoded := self._schedule.encode()) != self._saved:
            try:
                await asyncio.to_thread(write_atomic, self._state, encoded)
                self._saved = encoded
            except OSError as error:
                log.warning("cannot save the progress of trims; a restart may repeat or skip one", reason=str(error))
