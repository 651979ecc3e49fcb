"""Leaders that their members hear and no MDS does. Their copysets serve, but take no orders: no member of them would
ever be replaced. So the members that are heard are asked to take over, as by a client whose link is broken."""

from __future__ import annotations

import asyncio
from typing import Final

from curve_storage.mds.context import Core
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.reports import Online

INTERVAL: Final = 5.0
"""Seconds."""


async def depose(core: Core) -> None:
    """One round, for the copysets of chunkservers that count as lost."""
    if core.fencer is not None:
        await asyncio.gather(*(core.fencer.hand_over(key, heirs) for key, heirs in _heirs(core).items()))


def _heirs(core: Core) -> dict[CopysetKey, list[int]]:
    """The members that are online, where none of them leads although they are a majority."""
    tables, monitor, now = core.tables, core.monitor, core.clock.monotonic()
    lost = [keys for number, keys in tables.copysets_of.items() if monitor.online(number, now) is Online.OFFLINE]
    found = {}
    for key in sorted({key for keys in lost for key in keys if not monitor.leader(key, now)}):
        members = tables.copysets[key].members
        online = [member for member in members if monitor.online(member, now) is Online.ONLINE]
        if len(online) > len(members) // 2:
            found[key] = online
    return found
