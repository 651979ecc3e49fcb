"""Run the whole snapshotclone daemon at two simulated sites for weeks, by skipping the time in which nothing happens.

A *skip* advances the wall clock of every machine, and the monotonic clocks of the snapshotclone services and of the
administrators. Their timers then fire as if that time had passed. The MDS, the chunkservers and etcd do not notice it,
so no lease expires, and each service keeps its term and its memory for the whole run.
"""

import asyncio
from collections import defaultdict
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.client import backups
from curve_storage.snapshotclone import daemon
from curve_storage.snapshotclone.config import SnapshotCloneConfig, StoreConfig
from curve_storage.snapshotclone.maintenance import collector, metadata_schedule
from curve_storage.snapshotclone.replication.manager import ReplicationManager
from curve_storage.snapshotclone.tasks import supervisor
from curve_storage.startup.config import EtcdConfig
from curve_storage.units import MiB
from tests.simulation.cluster import world as machines
from tests.simulation.cluster.two_sites import Site, SiteStore, sites
from tests.simulation.cluster.world import MDS, World
from tests.simulation.runtime.etcd import ADDRESS as ETCD
from tests.simulation.runtime.loop import RUNNING, WALL, Process
from tests.simulation.runtime.rpc import SimChannel, SimGrpcServer

HOUR = 3600.0
VOLUME_BYTES = MiB
_RELOAD_SECONDS = 5.0
_HEARTBEAT_SECONDS = 0.6
_MAX_UNNOTICED_SECONDS = 10.0


class _CatchingUpSupervisor(supervisor.Supervisor):
    """Makes up for the rounds that a skip has left out, because the deadlines of tasks are counted in rounds."""

    _checked_at: float | None = None

    async def check_deadlines(self) -> None:
        now = self._context.clock.monotonic()
        rounds = int((now - (self._checked_at or now)) / supervisor.ROUND_SECONDS)
        self._checked_at = now
        for _ in range(max(1, rounds if self._runner.list_runs() else 0)):
            await super().check_deadlines()


class DaemonMachine:
    """The snapshotclone daemon of one site, with the default configuration."""

    def __init__(self, world: World) -> None:
        self.process = Process(world, "service", self._boot)
        self.daemon: daemon.SnapshotCloneDaemon | None = None
        self.skipped = 0.0
        """The seconds that skips have added to its monotonic clock."""

    @property
    def manager(self) -> ReplicationManager | None:
        return self.daemon._replications if self.daemon and self.daemon._manager else None

    def _boot(self, process: Process) -> Coroutine[Any, Any, None]:
        config = SnapshotCloneConfig(
            name=process.name,
            listen="service:5556",
            advertise="service:5556",
            mds=list(MDS),
            etcd=EtcdConfig(endpoints=[ETCD]),
            store=StoreConfig(location="s3://bucket"),
            encryption_keys=Path("/master-keys"),
        )
        service = self.daemon = daemon.SnapshotCloneDaemon(config, process)
        # The lease is measured against etcd's clock, which does not skip.
        service._election._clock = SimpleNamespace(monotonic=lambda: process.monotonic() - self.skipped)

        async def reload() -> None:
            while True:
                await asyncio.sleep(_RELOAD_SECONDS)
                service.reload(config)

        async def run() -> None:
            await asyncio.gather(service.run(), reload())

        return run()


class LongRun:
    """Two sites and their common bucket.

    Attributes:
        objects: The objects in each top-level directory of the bucket.
    """

    primary: Site
    standby: Site

    def __init__(self) -> None:
        self.objects: defaultdict[str, dict[str, bytes]] = defaultdict(dict)
        self.is_bucket_away = False
        self._stores: list[SiteStore] = []
        self._skipped = 0.0

    @property
    def wall(self) -> float:
        """The true time. The clock of each machine is up to two seconds off."""
        return WALL + self.primary.now + self._skipped

    def skip(self, seconds: float) -> None:
        self._skipped += seconds
        for site in (self.primary, self.standby):
            del site.world.trace[:-200]
            site.service.skipped += seconds
            for process in (*site.world.processes(), *site.clients):
                process.wall_offset += seconds
            for process in site.clients:
                process.offset += seconds
                process.resume()
        if seconds > _MAX_UNNOTICED_SECONDS:
            # The MDS distrusts its own clock until the heartbeats of the chunkservers confirm it.
            self.primary.sleep(_HEARTBEAT_SECONDS)

    def set_outage(self, is_away: bool) -> None:
        self.is_bucket_away = is_away
        for store in self._stores:
            store.away = is_away

    def rotate_key(self) -> None:
        self.primary.world.rotate_key()
        self.standby.world.master_keys = self.primary.world.master_keys

    def restart_service(self, site: Site) -> None:
        site.world.kill(site.service.process, power=False)
        site.service.daemon = None
        site.service.process.start()

    def _open_store(self, location: str, prefix: str, options: object) -> SiteStore:
        assert RUNNING.process is not None
        self._stores.append(store := SiteStore(RUNNING.process.world))
        store.objects = self.objects[prefix]
        store.away = self.is_bucket_away
        return store

    def _prepare(self, started: list[Site]) -> None:
        self.primary, self.standby = started
        for site in started:
            site.world.mds_settings = {"min_volume_size": VOLUME_BYTES, "volume_granularity": VOLUME_BYTES}
            site.service = DaemonMachine(site.world)
            site.clients = [site.admin.process, site.service.process]


@contextmanager
def long_run(seed: int) -> Iterator[LongRun]:
    """Start two sites that have one chunkserver and a keyring."""
    run = LongRun()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(daemon, "open_store", run._open_store)
        patch.setattr(daemon, "create_server", SimGrpcServer)
        patch.setattr(daemon, "listen", lambda server, address, tls: server.listen(address))
        patch.setattr(daemon, "Supervisor", _CatchingUpSupervisor)
        patch.setattr(backups, "tcp_channel", SimChannel)
        # The simulated etcd cannot send a snapshot, so there are no backups of the metadata.
        patch.setattr(metadata_schedule.MetadataSchedule, "run", lambda _: asyncio.sleep(0))
        # A segment of the WAL must hold a write of a whole volume.
        patch.setattr(machines, "SEGMENT", 4 * VOLUME_BYTES)
        # The collector counts its wake-ups, and a skip of an hour causes only one.
        patch.setattr(collector, "_TICKS_PER_INTERVAL", 24)
        with sites(encrypted=True, pool_files=200, seed=seed, before_start=run._prepare):
            yield run
