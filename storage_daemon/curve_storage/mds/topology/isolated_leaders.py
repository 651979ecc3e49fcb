"""Replace copyset leaders that can reach their followers but not the MDS.

Such a copyset serves I/O but receives no orders, so none of its members could ever be replaced. The MDS therefore
requests that a reachable member take over, just as a client does when it cannot reach the leader.
"""

from __future__ import annotations

import asyncio
from typing import Final

from curve_storage.mds.context import Core
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.reports import Online

INTERVAL: Final = 5.0
"""Seconds between checks for isolated leaders."""


async def depose(core: Core) -> None:
    """Request a leader transfer in each copyset that may be led by an offline chunkserver."""
    if core.fencer is not None:
        await asyncio.gather(*(core.fencer.hand_over(key, heirs) for key, heirs in _heirs(core).items()))


def _heirs(core: Core) -> dict[CopysetKey, list[int]]:
    """Return the online members of each copyset that has an offline member and a quorum, but no online leader."""
    tables, monitor, now = core.tables, core.monitor, core.clock.monotonic()
    lost = [keys for number, keys in tables.copysets_of.items() if monitor.online(number, now) is Online.OFFLINE]
    found = {}
    for key in sorted({key for keys in lost for key in keys if not monitor.leader(key, now)}):
        members = tables.copysets[key].members
        online = [member for member in members if monitor.online(member, now) is Online.ONLINE]
        if len(online) > len(members) // 2:
            found[key] = online
    return found
