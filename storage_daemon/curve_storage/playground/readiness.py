"""Wait until the processes of a playground, a cluster of local processes, have become a healthy cluster.

The waits also create the pools once their servers have registered. Each of them fails early if a process has exited.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from curve_storage.client.backups import BackupClient
from curve_storage.errors import CurveError, Unavailable
from curve_storage.model.pool_names import DEFAULT_META_POOL, DEFAULT_POOL
from curve_storage.playground.layout import (
    PlaygroundLayout,
    Program,
)
from curve_storage.playground.processes import (
    is_alive,
)
from curve_storage.proto import mds_pb2, volumehost_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.volumehost_client import volume_host_stub

POLL_INTERVAL = 0.1


class StartupWaiter:
    """The waits of one `curve playground up`. They raise Unavailable if a process exits or `timeout` seconds pass.

    Args:
        started: The names of the processes that this command has started.
        start_missing: Starts the processes that are not running, and returns their names.
        progress: Called with a message for each step.
    """

    def __init__(
        self,
        layout: PlaygroundLayout,
        started: list[str],
        timeout: float,
        *,
        start_missing: Callable[[PlaygroundLayout], list[str]],
        progress: Callable[[str], None],
    ) -> None:
        self._layout = layout
        self._started = set(started)
        self._deadline = time.monotonic() + timeout
        self._start_missing = start_missing
        self._progress = progress

    async def for_mds(self, client: MdsClient) -> None:
        async def ready() -> str | None:
            await client.admin.GetStatus(mds_pb2.Empty(), timeout=2.0)
            return None

        await self._wait_until("the MDS to elect a leader", ready)

    async def for_block_pools(self, client: MdsClient) -> None:
        count = self._layout.state.all_chunkservers

        async def registered() -> str | None:
            reply = await client.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=2.0)
            online = _online(reply, mds_pb2.POOL_KIND_BLOCK)
            if online < count:
                return f"{online} of {count} chunkservers are online"
            # A chunkserver can run several processes for its disk, and each registers by itself. Wait for all of them,
            # or the new pool would have to move replicas to those that register late.
            state = self._layout.state
            extra_processes = sum(len(each.process_ids[1:]) for each in reply.chunkservers)
            missing = state.chunkservers * (state.processes_per_disk - 1) - extra_processes
            return f"{missing} of their processes have not registered" if missing > 0 else None

        await self._wait_until("the chunkservers to register", registered)
        pools = await client.topology.ListPools(mds_pb2.Empty(), timeout=5.0)
        replicas = {DEFAULT_POOL: min(3, self._layout.state.chunkservers)} | dict.fromkeys(
            self._layout.state.local_pools, 1
        )
        missing = sorted(replicas.keys() - {pool.name for pool in pools.pools if pool.copysets_healthy})
        if not missing:
            return

        async def created() -> str | None:
            for name in missing:
                request = mds_pb2.CreatePoolRequest(name=name, replicas=replicas[name])
                await client.topology.CreatePool(
                    request, timeout=max(2.0, min(20.0, self._deadline - time.monotonic()))
                )
            return None

        await self._wait_until("the pool to be created", created)

    async def for_meta_pool(self, client: MdsClient) -> None:
        async def created() -> str | None:
            reply = await client.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=2.0)
            if (online := _online(reply, mds_pb2.POOL_KIND_META)) < self._layout.state.metaservers:
                return f"{online} of {self._layout.state.metaservers} are online"
            # The block pools come first, so that every playground has the same pool IDs.
            existing = await client.topology.ListPools(mds_pb2.Empty(), timeout=2.0)
            if {DEFAULT_POOL, *self._layout.state.local_pools} - {pool.name for pool in existing.pools}:
                return "the block pools do not exist yet"
            request = mds_pb2.CreatePoolRequest(
                name=DEFAULT_META_POOL, copysets=self._layout.state.metaservers, kind=mds_pb2.POOL_KIND_META
            )
            await client.topology.CreatePool(request, timeout=max(2.0, min(20.0, self._deadline - time.monotonic())))
            return None

        if self._layout.state.metaservers:
            await self._wait_until("the metaservers", created)

    async def for_health(self, client: MdsClient, began: float) -> None:
        """Wait until the cluster is healthy and every newly started daemon has reported since the wall time `began`.

        Without the second condition, the MDS could report the health from before a crash.
        """

        async def healthy() -> str | None:
            known = await client.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=2.0)
            reported = {one.address for one in known.chunkservers if one.last_heartbeat_ms >= began * 1000}
            for name in sorted(self._started):
                # Chunkservers and metaservers, which send the heartbeats, have a port named NAME.data.
                if f"{name}.data" in self._layout.state.ports and self._layout.address(f"{name}.data") not in reported:
                    return f"{name} has not reported yet"
            reply = await client.admin.GetStatus(mds_pb2.Empty(), timeout=2.0)
            if reply.health == "healthy":
                return None
            return "; ".join(reason.message for reason in reply.reasons) or str(reply.health)

        await self._wait_until("the cluster to be healthy", healthy)

    async def for_snapshotclone(self, client: MdsClient) -> None:
        async def answers() -> str | None:
            service = BackupClient(client, self._layout.tls)
            await (
                service.list_backups() if self._layout.state.backup_store else service.rpc.ListTasks(mds_pb2.Empty())
            )
            return None

        await self._wait_until("the snapshotclone service", answers)

    async def for_volumehost(self) -> None:
        async def answers() -> str | None:
            await volume_host_stub(self._layout.host_socket).Info(volumehost_pb2.InfoRequest(), timeout=2.0)
            return None

        await self._wait_until("the volume host", answers)

    async def _wait_until(self, what: str, check: Callable[[], Awaitable[str | None]]) -> None:
        """Poll `check` until it returns None. Its result or its CurveError is shown as the reason for waiting."""
        self._progress(f"waiting for {what}")
        shown = ""
        while True:
            try:
                reason = await check()
            except CurveError as error:
                reason = str(error)
            if reason is None:
                return
            dead = [p for p in self._layout.programs().values() if not is_alive(self._layout.state.identity(p.name))]
            # If this command has not started the dead process, `up` found it alive while it was still exiting from an
            # earlier kill. Start it now.
            if dead and dead[0].name not in self._started:
                self._started |= set(self._start_missing(self._layout))
                continue
            if dead:
                raise self._exited_error(dead[0])
            if time.monotonic() >= self._deadline:
                raise Unavailable(
                    f"timed out waiting for {what}: {reason}",
                    where=str(self._layout.directory),
                    todo="See `curve playground logs`, or run `curve playground up` again to keep waiting",
                )
            # Only the start is compared, so that a reason whose details keep changing is shown once.
            if reason[:40] != shown:
                shown = reason[:40]
                self._progress(f"waiting for {what}: {reason[:100]}")
            await asyncio.sleep(POLL_INTERVAL)

    def _exited_error(self, program: Program) -> Unavailable:
        # An error is printed as one line, with any line breaks escaped.
        lines = " | ".join(last_lines(program.log).splitlines())
        return Unavailable(
            f"{program.name} has exited; its last log lines are: {lines}",
            where=str(self._layout.directory),
            todo=f"Fix the error and run `curve playground up` again. The full log is {program.log}",
        )


def _online(reply: mds_pb2.ListChunkServersReply, kind: int) -> int:
    return sum(1 for c in reply.chunkservers if c.kind == kind and c.online == mds_pb2.ONLINE_STATE_ONLINE)


def last_lines(log: Path, count: int = 3) -> str:
    try:
        lines = log.read_text(errors="replace").splitlines()
    except OSError:
        return ""
    return "\n".join(line[:500] for line in lines[-count:])
