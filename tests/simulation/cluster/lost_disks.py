"""Declare disks of a simulated cluster lost, as `curve rescue` does."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2
from tests.simulation.cluster.administrator import Administrator

_MAX_ATTEMPTS = 60


async def declare_lost(admin: Administrator, disks: Iterable[int]) -> mds_pb2.RescueReply:
    """Declare disks lost as soon as the MDS has noticed that they are down, and wait until a copyset is given up."""
    request = mds_pb2.RescueRequest(disks=map(str, disks))
    for _ in range(_MAX_ATTEMPTS):
        with suppress(CurveError):
            reply: mds_pb2.RescueReply = await admin.mds.topology.Rescue(request, timeout=10)
            break
        await asyncio.sleep(0.5)
    else:
        reply = await admin.mds.topology.Rescue(request, timeout=10)
    await admin.until("a copyset is given up", lambda: admin.tables.lost_copysets)
    return reply
