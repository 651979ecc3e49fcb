"""Keep an unlinked file charged to its quota for as long as this mount has it open.

Otherwise a tenant could exceed its quota by unlinking files that it continues to use.
"""

from curve_storage.errors import CurveError
from curve_storage.fs.client.handles import HandleTable
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.requests.gc import CloseUnlinked, OpenUnlinked
from curve_storage.telemetry import logs

_log = logs.get("files")


class UnlinkedFiles:
    """Tells the metaserver when this mount starts and stops using a file that has no links.

    Attributes:
        charged: The unlinked files that count towards a quota until this mount reports that it has closed them.
    """

    def __init__(self, handles: HandleTable, metadata: MetadataClient) -> None:
        self.charged: set[int] = set()
        self._handles = handles
        self._metadata = metadata

    async def charge_if_open(self, unlinked: list[int]) -> None:
        """Charge unlinked files to the quota while this mount has them open."""
        for ino in unlinked:
            if ino in self._handles.by_inode:
                await self._metadata.execute(ino, OpenUnlinked(ino))
                self.charged.add(ino)
                # The last handle may have been released during the request, when there was nothing to uncharge yet.
                await self.uncharge_if_closed(ino)

    async def uncharge_if_closed(self, ino: int) -> None:
        """Free the quota of an unlinked file that is no longer open here. On failure, garbage collection does it."""
        if ino in self.charged and ino not in self._handles.by_inode:
            self.charged.remove(ino)
            try:
                await self._metadata.execute(ino, CloseUnlinked(ino))
            except (OSError, CurveError) as error:
                _log.warning(
                    "failed to free the quota of a closed, unlinked file; garbage collection will free it later",
                    ino=ino,
                    reason=str(error),
                )
