"""Take snapshots and backups of the loaded volumes and files, replicate the volumes, and verify every copy."""

import asyncio
import contextlib
import itertools
import re
import time
from pathlib import Path

from curve_storage.block.client.volume import BlockVolume
from curve_storage.cli.commands.backup import connect_service
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.errors import Unavailable
from curve_storage.playground import Playground
from curve_storage.proto import replications_pb2
from curve_storage.units import BLOCK_SIZE
from e2e.chaos.environment import FILESYSTEM, ChaosEnvironment
from e2e.chaos.load_generators import ChildAccess
from e2e.chaos.shadow import PointInTime
from e2e.chaos.workloads import DIRECTORY, NBD, RAW, SHARED_TARGETS, Workloads

_REPLICATION = "chaos"
_REPLICATED = (RAW, NBD)
_REPLICATION_INTERVAL = 30
_BACKED_UP = (RAW, f"{FILESYSTEM}/{DIRECTORY}")
_KEPT_ROUNDS = 2
_EXIT_NOT_FOUND = 3
# Status 8 reports damaged data.
_NEVER_TEMPORARY = re.compile("exit status 8:|Traceback")
# Seconds between rounds, and seconds for which a step is retried, which must cover several faults in a row.
_PAUSE = 45.0
_STEP_TIMEOUT = 900.0


class CopyChecker:
    """Repeats a round of snapshots, clones, backups and restores, and keeps a standby site up to date.

    A copy with wrong data raises Corruption, and a step that does not succeed in time raises Unavailable.

    Attributes:
        rounds: The number of completed rounds.
        verified: The number of bytes of copies that have been compared.
    """

    def __init__(self, world: ChaosEnvironment, standby: Playground, work: Workloads) -> None:
        self._world = world
        self._standby = standby
        self._shadows = work.shadows
        self._kept: dict[str, dict[str, PointInTime]] = {}
        self.rounds = 0
        self.verified = 0

    async def start_replication(self) -> None:
        create = ("replication", "create", _REPLICATION, f"--interval={_REPLICATION_INTERVAL}")
        await self._run(*create, "--standby", site=self._standby)
        await self._run(*create, *_REPLICATED)

    async def repeat(self, stopping: asyncio.Event) -> None:
        """Perform rounds until `stopping` is set. A round that has begun is completed."""
        while not stopping.is_set():
            began = time.time()
            name = f"round-{self.rounds + 1}"
            before = {volume: self._shadows[volume].acknowledged() for volume in _REPLICATED}
            await self._world.rotate_key(remove_unused=False)
            self._kept[name] = await self._back_up(name)
            # The oldest copies have outlived the most faults, and the deletion of those on which they were based.
            oldest, points = next(iter(self._kept.items()))
            await self._check_volume_copies(oldest, points[RAW])
            await self._check_file_copies(oldest, points)
            if len(self._kept) > _KEPT_ROUNDS:
                await self._expire(oldest)
            await self._check_standby(began, before)
            self.rounds += 1
            self._world.log(f"{name}: all copies are correct, after {time.time() - began:.0f} s")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stopping.wait(), _PAUSE)

    async def move_to_standby(self) -> None:
        """Promote the standby site, and check that it has every acknowledged write. The loads must have stopped."""
        for volume in _REPLICATED:
            await self._run("volume", "detach", volume)
        await self._run("replication", "demote", _REPLICATION)
        await self._run("replication", "promote", _REPLICATION, site=self._standby)
        copies = {each.key: each.path for each in (await self._standby_status()).volumes}
        for volume in _REPLICATED:
            shadow = self._shadows[volume]
            await self._compare_volume(self._standby, copies[volume], shadow.point_since(shadow.acknowledged()))

    async def _back_up(self, name: str) -> dict[str, PointInTime]:
        """Take snapshots of a volume and of the shared files, back them up, and return their legal contents."""
        points: dict[str, PointInTime] = {}
        for targets, command in (
            ((RAW,), ("snapshot", "create", f"{RAW}@{name}")),
            (SHARED_TARGETS, ("fs", "snapshot", "create", FILESYSTEM, name, "--directory", DIRECTORY)),
        ):
            before = {target: self._shadows[target].acknowledged() for target in targets}
            await self._run(*command, done_if="exists")
            points |= {target: self._shadows[target].point_since(before[target]) for target in targets}
        for source in _BACKED_UP:
            await self._run("backup", "create", f"{source}@{name}")
        return points

    async def _check_volume_copies(self, name: str, point: PointInTime) -> None:
        snapshot = f"{RAW}@{name}"
        clone = f"/clone-{self.rounds}"
        restored = f"/restored-{self.rounds}"
        instant = ["--instant"] if self.rounds % 2 else []
        await self._run("volume", "clone", snapshot, clone)
        await self._run("backup", "restore", snapshot, restored, *instant, done_if="already restored")
        for path in (clone, restored):
            await self._compare_volume(self._world.playground, path, point)
            await self._delete("volume", "delete", path, "--force")

    async def _check_file_copies(self, name: str, points: dict[str, PointInTime]) -> None:
        backup = f"{FILESYSTEM}/{DIRECTORY}@{name}"
        clone = f"clone-{self.rounds}"
        restored = f"restored-{self.rounds}"
        await self._run("fs", "snapshot", "restore", FILESYSTEM, name, clone, done_if="exists")
        await self._run("backup", "restore", backup, f"{FILESYSTEM}/{restored}", done_if="already restored")
        for directory in (clone, restored):
            for target in SHARED_TARGETS:
                path = self._world.mount_point / directory / target
                await asyncio.to_thread(self._compare_files, path, points[target])
            await self._delete("fs", "delete-directory", FILESYSTEM, directory, "--yes", "--purge")

    async def _expire(self, name: str) -> None:
        await self._delete("snapshot", "delete", f"{RAW}@{name}")
        await self._delete("fs", "snapshot", "delete", FILESYSTEM, name)
        for source in _BACKED_UP:
            await self._delete("backup", "delete", f"{source}@{name}")
        del self._kept[name]

    async def _check_standby(self, since: float, acknowledged: dict[str, dict[int, int]]) -> None:
        """Wait for a point from after the time `since`, and check that it has the writes acknowledged by then."""
        volume = _REPLICATED[self.rounds % len(_REPLICATED)]
        clone = f"/point-{self.rounds}"

        async def cloned() -> str | None:
            status = await self._standby_status()
            if status.last_point.taken_ms / 1000 <= since:
                return status.message or "the last point is older"
            (path,) = (each.path for each in status.volumes if each.key == volume)
            await self._world.curve(
                "volume", "clone", f"{path}@{status.last_point.snapshot}", clone, site=self._standby
            )
            return None

        await self._world.wait_until("a new point at the standby", _STEP_TIMEOUT, cloned)
        await self._compare_volume(self._standby, clone, self._shadows[volume].point_since(acknowledged[volume]))
        await self._run("volume", "delete", clone, "--force", site=self._standby)

    async def _standby_status(self) -> replications_pb2.Replication:
        async with connect_service(self._standby.layout().client_file) as client:
            status: replications_pb2.Replication = await client.replications.Get(
                replications_pb2.ReplicationRef(name=_REPLICATION)
            )
            return status

    async def _delete(self, *arguments: str) -> None:
        await self._run(*arguments, done_if=f"exit status {_EXIT_NOT_FOUND}:")

    async def _run(self, *arguments: str, site: Playground | None = None, done_if: str | None = None) -> None:
        """Run a CLI command until it succeeds, or fails with `done_if` because an earlier attempt took effect."""
        deadline = time.monotonic() + _STEP_TIMEOUT
        for attempt in itertools.count():
            try:
                await self._world.curve(*arguments, site=site)
                return
            except Unavailable as error:
                if attempt and done_if and done_if in error.what:
                    return
                if time.monotonic() > deadline or _NEVER_TEMPORARY.search(error.what):
                    raise
                self._world.log(f"  retrying {error}")
            await asyncio.sleep(3)

    async def _compare_volume(self, site: Playground, path: str, point: PointInTime) -> None:
        async with contextlib.AsyncExitStack() as stack:
            cluster = Cluster(ClientConfig(mds=site.layout().mds_addresses), deadline=_STEP_TIMEOUT)
            stack.push_async_callback(cluster.close)
            volume = await BlockVolume.open(cluster, path=path, read_only=True, timeout=_STEP_TIMEOUT)
            stack.push_async_callback(volume.close)
            for span in point.spans:
                data = await volume.read(span.first * BLOCK_SIZE, span.count * BLOCK_SIZE)
                point.check(span, bytes(data), path)
                self.verified += len(data)

    def _compare_files(self, path: Path, point: PointInTime) -> None:
        with contextlib.closing(ChildAccess(SHARED_TARGETS[path.name], path)) as access:
            for span in point.spans:
                data = access.read(span.first * BLOCK_SIZE, span.count * BLOCK_SIZE)
                point.check(span, data, str(path))
                self.verified += len(data)
