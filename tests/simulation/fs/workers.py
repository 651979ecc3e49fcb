"""The maintenance workers of a simulated file system, and the settings that give them work in a short run."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import dump, fsck
from curve_storage.fs.maintenance import orphans, plans, policy, tiering
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.metadata.ops import write_budgets
from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from curve_storage.fs.snapshots import tree_reader
from curve_storage.fs.worker import chunk_scanner, maintainer
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.fs.worker.daemon import Worker
from curve_storage.units import KiB, MiB
from tests.simulation.cluster.world import MDS, ClientMachine, World
from tests.simulation.runtime.disk import Disk, SimPath
from tests.simulation.runtime.loop import RUNNING

_ORPHAN_INTERVAL = 5.0


class WorkerMachine(ClientMachine):
    """A maintenance worker, with a disk for its temporary databases."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.disk = Disk(self.process)
        self._config = WorkerConfig(
            mds=list(MDS),
            bandwidth=world.rng.choice((0, 100 * KiB)),
            compaction_threshold=world.rng.choice((1, 2, 4)),
            idle_seconds=world.rng.choice((1.0, 8.0)),
            orphan_interval_seconds=_ORPHAN_INTERVAL / 2,
        )

    async def work(self, cluster: Cluster) -> None:
        await Worker(cluster, self._config).run()


@contextmanager
def _temporary_store() -> Iterator[KvStore]:
    process = RUNNING.process
    assert process is not None
    path = SimPath(f"/{process.name}/export-{process.rng.getrandbits(64)}")
    yield KvStore(path, shared_cache(MiB), create=True)  # type: ignore[arg-type]


def patch_maintenance(patch: pytest.MonkeyPatch, world: World) -> None:
    """Scale the limits of maintenance down to the small files of a run, and fail it if a worker finds a problem."""
    rng = random.Random(f"maintenance {world.seed}")
    inline_limit = rng.choice((0, 200 * KiB, write_budgets.MAX_DIRECTORY_INLINE_BYTES))
    for module in (write_budgets, chunk_scanner):
        patch.setattr(module, "MAX_DIRECTORY_INLINE_BYTES", inline_limit)
    patch.setattr(tiering, "MIN_FILE_BYTES", 1)
    patch.setattr(write_budgets, "_MIN_ALLOWANCE", 32 * KiB)
    patch.setattr(plans, "_USUAL_WINDOW", rng.choice((4, plans._USUAL_WINDOW)))
    patch.setattr(policy, "_BYTES_PER_REMOVED_SLICE", rng.choice((8 * KiB, policy._BYTES_PER_REMOVED_SLICE)))
    patch.setattr(maintainer, "SESSION_TTL", _ORPHAN_INTERVAL)
    patch.setattr(chunk_scanner, "_RECHECK_SECONDS", 15.0)
    patch.setattr(tree_reader, "ITEMS_PER_PAGE", 8)
    patch.setattr(dump, "temporary_store", _temporary_store)
    patch.setattr(
        fsck.FilesystemCheck, "_add_problem", lambda _, problem: world.fail(f"the file system check finds {problem}")
    )
    patch.setattr(orphans._Scan, "_add_problem", lambda _, what: world.fail(f"the orphan scan finds that {what}"))
    write_budget = write_budgets.write_budget
    collect = orphans.collect

    async def count_orphans(session: MaintenanceSession, *, dry_run: bool = False) -> orphans.OrphanReport:
        # The full check finds inconsistencies that the scan does not look for.
        async with fsck.open_check(session.metadata, session.stores) as check:
            await session.stores.check_all()
            await check.run()
        report = await collect(session, dry_run=dry_run)
        world.counts["orphans deleted"] += report.objects
        return report

    def count_throttling(*arguments: Any) -> Any:
        reply = write_budget(*arguments)
        world.counts["writes throttled"] += not reply.bytes
        return reply

    patch.setattr(orphans, "collect", count_orphans)
    patch.setattr(write_budgets, "write_budget", count_throttling)
