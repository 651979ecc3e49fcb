"""Watch for attached volumes that only a new mount can repair, and report them to the MDS.

The CSI controller reads the reports there, and restarts the pods that use those volumes.

A volume is *broken* if the file system on it has become read-only or has shut down, or if the FUSE mount behind its
device is lost. `Attachment.check_filesystem` looks for the first case, the attachment notices the second by itself, and
both appear in `Attachment.broken_reason`. A report does not wait for the checks, and uses their latest results.
"""

import asyncio
from collections.abc import Callable, Mapping

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.system.mountinfo import mounts
from curve_storage.telemetry import logs
from curve_storage.volumehost.block.attachment import Attachment

_INTERVAL = 3.0
"""Seconds between checks, and the timeout of a report. The MDS forgets a report that is not repeated in time."""
_log = logs.get("broken-volumes")


class BrokenVolumeMonitor:
    """Periodically checks the file systems of this node's volumes, for as long as any volume is attached."""

    def __init__(self, node: str, attachments: Mapping[int, Attachment], mds: Callable[[], MdsClient]) -> None:
        self._node = node
        self._attachments = attachments
        self._mds = mds
        self._tasks = TaskSet()
        self._monitoring: asyncio.Task[None] | None = None
        self._is_report_failing = False

    def ensure_running(self) -> None:
        if self._monitoring is None or self._monitoring.done():
            self._monitoring = self._tasks.spawn(self._monitor())

    def stop(self) -> None:
        self._tasks.cancel()

    async def _monitor(self) -> None:
        checks: dict[Attachment, asyncio.Task[None]] = {}

        async def check_and_report() -> None:
            nonlocal checks
            try:
                table = mounts()
            except OSError as error:
                _log.warning("failed to read the mount table; retrying", reason=str(error))
            else:
                # A check can be slow, and must not delay those of other volumes.
                checks = {attachment: check for attachment, check in checks.items() if not check.done()}
                for attachment in self._attachments.values() - checks.keys():
                    checks[attachment] = self._tasks.spawn(attachment.check_filesystem(table))
            # The pause runs beside the report, so that a slow MDS does not delay the next checks.
            await asyncio.gather(self._report(), asyncio.sleep(_INTERVAL))

        await repeat("broken volumes", check_and_report, interval=0, until=lambda: not self._attachments, log=_log)

    async def _report(self) -> None:
        broken = [
            mds_pb2.BrokenVolume(node=self._node, volume_id=each.volume_id, reason=each.broken_reason)
            for each in self._attachments.values()
            if each.broken_reason
        ]
        if not broken:
            return
        try:
            await self._mds().admin.ReportBrokenVolumes(mds_pb2.BrokenVolumes(volumes=broken), timeout=_INTERVAL)
            self._is_report_failing = False
        except CurveError as error:
            if not self._is_report_failing:
                _log.warning("failed to report broken volumes to the MDS; retrying", reason=str(error))
            self._is_report_failing = True
