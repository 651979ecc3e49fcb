"""Replace copyset leaders that can reach their followers but not the MDS.

Such a copyset serves I/O, but its leader receives no heartbeat replies with membership changes, so none of its members
could ever be replaced. The MDS therefore requests that a reachable member take over, just as a client does when it
cannot reach the leader.
"""

import asyncio
from typing import Final

from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.reports import OnlineState

INTERVAL: Final = 5.0
"""Seconds between checks for isolated leaders."""


async def replace_isolated_leaders(context: MdsContext, caller: CopysetCaller) -> None:
    """Request a leader transfer in each copyset that may be led by an offline chunkserver."""
    await asyncio.gather(
        *(caller.request_leader_transfer(key, successors) for key, successors in _find_successors(context).items())
    )


def _find_successors(context: MdsContext) -> dict[CopysetKey, list[int]]:
    """Return the online members of each copyset that has an offline member and a quorum, but no online leader."""
    tables = context.tables
    monitor = context.monitor
    now = context.clock.monotonic()
    lost = [
        keys
        for chunkserver_id, keys in tables.copysets_of.items()
        if monitor.online(chunkserver_id, now) is OnlineState.OFFLINE
    ]
    result = {}
    for key in sorted({key for keys in lost for key in keys if not monitor.leader(key, now)}):
        members = tables.copysets[key].members
        online = [member for member in members if monitor.online(member, now) is OnlineState.ONLINE]
        if len(online) > len(members) // 2:
            result[key] = online
    return result
