"""Test random sequences of writes, snapshots, clones, and restores of the metadata that may lose a copyset."""

import asyncio
import random
from contextlib import ExitStack
from itertools import chain

import pytest

from curve_storage.proto import mds_pb2
from curve_storage.units import CHUNK_SIZE, GiB
from tests.simulation.cluster import world
from tests.simulation.cluster.administrator import OFFSETS, Administrator, run_scenario
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.scenarios.test_metadata_restores import destroyed, give_up, restore_without_accepting
from tests.simulation.scenarios.test_snapshot_operations import read_everything

pytestmark = pytest.mark.timeout(600)
ANYTHING = "?"


class RandomHistory:
    """Performs random steps. `contents` is what each volume and snapshot must contain; `ANYTHING` is a wildcard."""

    def __init__(self, admin: Administrator, rng: random.Random, losses: ExitStack) -> None:
        self.losses = losses
        self.admin = admin
        self.rng = rng
        self.contents: dict[str, str] = {}
        self.backups = [admin.back_up_metadata()]
        self.first_etcd = admin.world.etcd.backup()
        self.steps = 0

    def volumes(self) -> list[str]:
        return [name for name in self.contents if "@" not in name]

    async def change(self) -> None:
        """Create, write, snapshot, clone or roll back a volume, and back up the metadata."""
        admin = self.admin
        rng = self.rng
        contents = self.contents
        self.steps += 1
        snapshots = [name for name in contents if "@" in name]
        new = f"/v{self.steps}"
        kinds = ["write"] * 4 + ["create", "snapshot"] + ["clone", "rollback"] * bool(snapshots)
        kind = rng.choice(kinds) if contents else "create"
        path = rng.choice(self.volumes() or [""])
        snapshot = rng.choice(snapshots or [""])
        print(self.steps, kind, path, snapshot)
        if kind == "create":
            await admin.create(new, "....")
            contents[new] = "...."
            await self.write(new)
        elif kind == "write":
            await self.write(path)
        elif kind == "snapshot":
            await admin.snapshot(name := f"{path}@s{self.steps}")
            contents[name] = contents[path]
        elif kind == "clone":
            await admin.clone(snapshot, new)
            contents[new] = contents[snapshot]
        else:
            await admin.rollback(snapshot)
            contents[snapshot.partition("@")[0]] = contents[snapshot]
        self.backups.append(admin.back_up_metadata())

    async def write(self, path: str) -> None:
        character = chr(ord("A") + self.steps % 58)
        blocks = "".join(self.rng.choice((".", character, character)) for _ in OFFSETS)
        await self.admin.write(path, blocks)
        pairs = zip(self.contents[path], blocks, strict=True)
        self.contents[path] = "".join(old if new == "." else new for old, new in pairs)

    async def check(self) -> dict[str, str]:
        found = await read_everything(self.admin)
        assert found.keys() == self.contents.keys()
        for name, expected in self.contents.items():
            pairs = zip(expected, found[name], strict=True)
            assert all(wanted in (ANYTHING, actual) for wanted, actual in pairs), f"{name}: {found[name]} != {expected}"
        return found

    async def choose_backup(self) -> dict[str, bytes]:
        """Return any earlier backup, or none for a restore in place. Sometimes etcd loses its counters too."""
        number = self.rng.choice([0, self.rng.randrange(len(self.backups)), None])
        print("restore of backup", number)
        if number is None:
            return {}
        if self.rng.random() < 0.5:
            await self.admin.revert_etcd(self.first_etcd)
        return self.backups[number]

    async def restore(self) -> None:
        if self.rng.random() < 0.3:
            await self.admin.crash_during_request(self.rng.choice(self.admin.world.chunkservers).process.name)
        # A backup can have a segment that was lost completely, whose loss must then be accepted again.
        await give_up(self.admin, await self.choose_backup())
        await self.check()

    def without_blocks_in(self, lost: tuple[int, int], name: str) -> str:
        """Return the contents of a volume or snapshot, with `ANYTHING` for the blocks that a copyset may hold."""
        tables = self.admin.tables
        blocks = list(self.contents[name])
        path, is_snapshot, _ = name.partition("@")
        volume = next(each.id for each in tables.entries.values() if tables.path(each) == path)
        for segment in chain(tables.segments_of(volume).values(), tables.held_segments(volume) if is_snapshot else ()):
            copysets = segment.copyset_ids()
            for block, offset in enumerate(OFFSETS):
                if offset // GiB == segment.index and copysets[offset % GiB // CHUNK_SIZE] == lost[1]:
                    blocks[block] = ANYTHING
        return "".join(blocks)

    async def lose_copyset(self) -> None:
        """Restore without a copyset, perhaps twice, and accept its loss."""
        admin = self.admin
        lost = self.rng.choice(sorted(admin.tables.copysets))
        print("lose", lost)
        # Both homes get the newest facts, so that none are lost with one copyset.
        for path in self.volumes():
            await admin.write(path, "....")
        await admin.settle()
        await asyncio.sleep(2)
        self.contents = {name: self.without_blocks_in(lost, name) for name in self.contents}
        backup = await self.choose_backup()
        self.losses.enter_context(destroyed(lost))
        if self.rng.random() < 0.3:
            await restore_without_accepting(admin, backup)
            backup = await self.choose_backup()
        await give_up(admin, backup)
        # The blocks that were given up must keep what they read as now.
        self.contents = await self.check()


@pytest.mark.slow
@pytest.mark.parametrize(("copysets", "per_segment"), [(2, 2), (3, 1), (3, 2), (5, 64)])
@pytest.mark.parametrize("seed", range(1))
def test_only_data_that_was_given_up_is_lost(
    seed: int, copysets: int, per_segment: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def create_pool(admin: Administrator) -> None:
        pool = mds_pb2.CreatePoolRequest(name="default", copysets=copysets)
        await retry_until_ready(lambda: admin.mds.topology.CreatePool(pool, timeout=10))

    async def scenario(admin: Administrator) -> None:
        history = RandomHistory(admin, rng := random.Random(f"{seed} {copysets} {per_segment}"), losses)
        await history.change()
        steps = [history.change, history.change, history.restore, history.lose_copyset]
        for _ in range(14):
            await rng.choice(steps)()
        await history.restore()

    # The simulated MDS spreads each segment over this many copysets.
    monkeypatch.setattr(world, "CHUNKS_PER_SEGMENT", per_segment)
    monkeypatch.setattr(Administrator, "prepare", create_pool)
    with ExitStack() as losses:
        run_scenario(scenario, pool_files=200)
