"""Measure the space that snapshots take, so that it is not provisioned to volumes as well."""

from __future__ import annotations

from collections import Counter

import msgspec

from curve_storage.errors import CurveError
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state.tables import Tables
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.snapshots import LayerStatus, VolumeRequest

INTERVAL_SECONDS = 30.0
_TIMEOUT_SECONDS = 1.0


async def query_layers(
    tables: Tables, caller: CopysetCaller, volume: int, kind: MessageType, timeout: float
) -> list[LayerStatus]:
    """Send FLATTEN or LAYER_STATUS to all copysets of a volume, and return their replies."""
    requests = {key: VolumeRequest(group_id(*key), volume) for key in tables.copysets_with_layers(volume)}
    replies = await caller.request_all(kind, requests, timeout)
    return [msgspec.msgpack.decode(reply, type=LayerStatus) for reply in replies]


class SnapshotUsage:
    """Keeps `MdsContext.layer_bytes` up to date."""

    def __init__(self, context: MdsContext, caller: CopysetCaller) -> None:
        self._context = context
        self._caller = caller

    async def measure(self, volume: int) -> None:
        """Measure the layers of one volume. The previous figures are kept if a copyset does not answer."""
        tables = self._context.tables
        try:
            replies = await query_layers(tables, self._caller, volume, MessageType.LAYER_STATUS, _TIMEOUT_SECONDS)
        except CurveError:
            return
        total: Counter[int] = Counter()
        for reply in replies:
            total.update(reply.layer_bytes)
        self._context.layer_bytes[volume] = total

    async def measure_all(self) -> None:
        context = self._context
        for volume in context.layer_bytes.keys() - context.tables.snapshots.keys():
            del context.layer_bytes[volume]
        for volume in list(context.tables.snapshots):
            await self.measure(volume)
