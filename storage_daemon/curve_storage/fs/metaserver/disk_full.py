"""Pause replicas whose disk is completely full, move leadership away, and resume when there is space."""

import itertools
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from curve_storage.aio.repeat import repeat
from curve_storage.consensus.api import Role
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.errors import CurveError, StoreReadOnly
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine
from curve_storage.telemetry import logs

_INTERVAL: Final = 0.5
_POLLS_PER_TRANSFER: Final = 5
"""The number of polls between attempts to transfer leadership. The other members may be full too."""

log = logs.get("metaserver")


async def watch(
    host: RaftHost, machines: Mapping[int, MetadataStateMachine], on_failed: Callable[[CurveError], None]
) -> None:
    """Poll all replicas until cancelled, pausing and resuming them as their disk fills and empties."""
    paused: set[int] = set()
    polls = itertools.count()

    async def poll_once() -> None:
        nonlocal paused
        poll = next(polls)
        full = set()
        for group, machine in machines.items():
            try:
                # This writes what was buffered in memory while the disk was full, and fails if it still is.
                machine.write_deferred()
            except StoreReadOnly:
                full.add(group)
            except CurveError as error:
                on_failed(error)
        for group in full - paused:
            log.error("the disk is full; pausing the replica", group=group, hint="Free space on the metaserver's disk")
        for group in paused - full:
            log.info("disk space is available again; resuming the replica", group=group)
        for group in full | paused:
            host.set_apply_paused(group, group in full)
        # Try to give up the leadership as soon as a replica is paused, and then repeat that from time to time.
        is_retry_due = poll % _POLLS_PER_TRANSFER == 0
        for group in full if is_retry_due else full - paused:
            with suppress(CurveError):
                _transfer_leadership(host, group, poll // _POLLS_PER_TRANSFER)
        paused = full

    await repeat("full disk check", poll_once, interval=_INTERVAL, pause_first=True, log=log)


def _transfer_leadership(host: RaftHost, group: int, attempt: int) -> None:
    status = host.status(group)
    others = [member_id for member_id in status.membership.voters if member_id != host.member_id]
    if status.role is Role.LEADER and others:
        host.transfer_leader(group, others[attempt % len(others)])
        log.info("transferring leadership because the disk is full", group=group)
