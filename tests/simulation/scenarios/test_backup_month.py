"""Test that snapshots, backups and replication with the default settings keep PVCs protected without a person.

The operator's schedules, the CSI driver and the snapshotclone daemon are real. Each hour, the applications write, a
fault may begin or end, and all PVCs must then become protected before the next hour (see `Shop.find_unprotected`).
`long_run` skips the rest of that hour, so there are only a few replication points in it.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import pytest
import yaml

from curve_csi.block.backend import BlockBackend
from curve_csi.block.snapshots.sources import VolumeSources
from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots import claims
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotContent
from curve_operator.controllers.snapshot_schedule import retention
from curve_operator.controllers.snapshot_schedule.retention import ScheduledSnapshot
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.block.client.corruption import salvage
from curve_storage.model import snapshot_space
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication import bucket
from curve_storage.snapshotclone.store import repository
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, KiB
from tests.simulation.cluster.kubernetes import BACKUP_CLASS, LOCAL_CLASS, NAMESPACE, Kubernetes
from tests.simulation.cluster.long_run import HOUR, VOLUME_BYTES, LongRun, long_run
from tests.simulation.cluster.two_sites import NAME, Site
from tests.simulation.runtime.disk import SimPath

pytestmark = pytest.mark.timeout(3600)
EXAMPLES = Path(__file__).parents[3] / "examples/snapshots"
DAY = 24
_KEPT_SNAPSHOTS = 24
_KEPT_BACKUPS = 14
_WRITE_BYTES = 64 * KiB
_STEP_SECONDS = 380.0
"""The length of a skip while some PVC is unprotected."""
_POLLS_PER_STEP = 16
"""How many seconds, of which three quarters are skipped, the services get after each longer skip."""
_CLOCK_SECONDS = 5.0
"""More than the error of any recorded time."""
_HAS_ZEROS = "the standby has zeros"
"""Part of the problem of a volume that is replicated without its bad blocks."""
_BAD_OFFSET = 5 * BLOCK_SIZE
"""Where the database gets bad blocks. Its ordinary writes leave that block alone."""


@dataclass
class Claim:
    """A PVC, and what its application has written.

    Attributes:
        history: The time from which the PVC has had each content, oldest first.
    """

    volume: mds_pb2.Volume
    history: list[tuple[float, bytes]] = field(default_factory=list)

    @property
    def content(self) -> bytes:
        return self.history[-1][1]

    def content_at(self, time: float) -> bytes:
        return next(content for since, content in reversed(self.history) if since <= time)


def taken_at(snapshot: ScheduledSnapshot) -> float:
    return datetime.fromisoformat(snapshot.taken).timestamp()


class Shop:
    """A namespace with a database, a ring buffer that is rewritten every four hours, and sometimes a restored PVC.

    Attributes:
        counts: How often the things have happened on which the bounds on space depend.
    """

    def __init__(self, run: LongRun, seed: int) -> None:
        self.run = run
        self.site = run.primary
        self.claims: dict[str, Claim] = {}
        self.counts = Counter[str]()
        self.hour = 0
        self._rng = random.Random(seed)
        self._bad_blocks: set[bytes] = set()
        """The former contents of the blocks that were damaged."""
        self._overwrites_bad_block = False
        self._hour_began = 0.0

    async def install(self) -> None:
        self.backend = BlockBackend(self.site.admin.mds, "driver")
        self.kubernetes = Kubernetes(self.backend)
        for name in ("hourly-snapshots", "nightly-backups"):
            self.kubernetes.create(CurveSnapshotSchedule, yaml.safe_load((EXAMPLES / f"{name}.yaml").read_text()))
        for name in ("database", "ring"):
            volume = await self.backend.create(self._describe(name, encrypted=name == "ring"))
            await self._bind(name, volume, bytes(VOLUME_BYTES))
            await self._write(name, 0, VOLUME_BYTES)

    def replicate(self) -> None:
        """Make the replication consist of all PVCs, as its controller does."""
        volumes = [pb.VolumeSpec(key=key, volume={"id": each.volume.id}) for key, each in self.claims.items()]
        request = pb.ApplyRequest(name=NAME, role=pb.ROLE_PRIMARY, volumes=volumes)
        self.site.ask(lambda manager: manager.apply(request))

    def _describe(self, name: str, *, encrypted: bool) -> mds_pb2.CreateVolumeRequest:
        # The limit on snapshots counts whole chunks. This scales the default down to these smaller volumes.
        labels = {snapshot_space.PARAMETER: str(snapshot_space.DEFAULT_PERCENT * VOLUME_BYTES // CHUNK_SIZE)}
        return self.backend.describe_new(name, VOLUME_BYTES, pool="", owner="", labels=labels, encrypted=encrypted)

    async def _bind(self, name: str, volume: mds_pb2.Volume, content: bytes) -> None:
        self.claims[name] = Claim(volume, [(self.run.wall - _CLOCK_SECONDS, content)])
        self.kubernetes.bind_claim(name, str(await self.backend.id_of(volume)), {"backup": "nightly"})

    # ---- The passing of time

    def live(self, hours: int, events: Mapping[int, Sequence[Callable[[Shop], None]]]) -> None:
        """Run for some hours. `events` has what happens at the start of each."""
        for hour in range(hours):
            self.hour = hour
            # No snapshot is taken close to a write, so that clocks that differ agree on what it has.
            self.run.skip(_CLOCK_SECONDS)
            self.site.do(self._work())
            self.run.skip(-self.run.wall % HOUR + _CLOCK_SECONDS)
            self._hour_began = self.run.wall // HOUR * HOUR
            for event in events.get(self.hour, ()):
                event(self)
            if self.hour % DAY == at(1, 1) or Shop.end_outage in events.get(self.hour, ()):
                self.counts["nights of restored PVCs"] += len(self.claims) - 2
            self._wait_until_protected()
            if self.hour % DAY == DAY - 1 or self.hour == hours - 1:
                self.compare_copies()
                self.check_space()

    async def _work(self) -> None:
        if self._overwrites_bad_block:
            self._overwrites_bad_block = False
            for name, claim in self.claims.items():
                if claim.content[_BAD_OFFSET:][:BLOCK_SIZE] in self._bad_blocks:
                    await self._write(name, _BAD_OFFSET, BLOCK_SIZE)
        quarter = VOLUME_BYTES // 4
        for name in self.claims:
            if name == "ring":
                await self._write(name, self.hour % 4 * quarter, quarter)
            else:
                # The first block is in the same piece of a backup as the bad one, which each backup therefore reads.
                offset = self._rng.randrange(_BAD_OFFSET + BLOCK_SIZE, VOLUME_BYTES, BLOCK_SIZE)
                await self._write(name, offset if self.hour % 4 else 0, BLOCK_SIZE)

    async def _write(self, name: str, offset: int, length: int) -> None:
        claim = self.claims[name]
        data = self._rng.randbytes(length)
        device = await self.site.admin.open(claim.volume.path)
        for start in range(0, length, _WRITE_BYTES):
            await device.write(offset + start, data[start : start + _WRITE_BYTES])
        await device.close()
        claim.history.append((self.run.wall, claim.content[:offset] + data + claim.content[offset + length :]))

    def _wait_until_protected(self) -> None:
        """Let the schedules and the services work, in short periods between skips, until all PVCs are protected."""
        while True:
            self.site.do(self.kubernetes.run_schedules())
            for _ in range(_POLLS_PER_STEP):
                self.site.sleep(0.25)
                if not self.kubernetes.calls and not any(self.find_unprotected()):
                    # This round deletes the snapshots that the new ones have replaced.
                    self.site.do(self.kubernetes.run_schedules())
                    self.site.do(self.kubernetes.sweep())
                    self.site.sleep(0.25)
                    return
                self.run.skip(0.75)
            if self.run.wall + _STEP_SECONDS > self._hour_began + HOUR - 60:
                raise AssertionError(f"in hour {self.hour}: {'; '.join(self.find_unprotected())}\n{self._explain()}")
            self.run.skip(_STEP_SECONDS)

    def _explain(self) -> str:
        schedules = [each["status"].get("message") for each in self.kubernetes.list_all(CurveSnapshotSchedule)]
        statuses = {each["metadata"]["name"]: each["status"] for each in self.kubernetes.list_all(VolumeSnapshot)}
        unready = {name: status for name, status in statuses.items() if not status.get("readyToUse")}
        return f"schedules: {schedules}\nnot ready: {unready}\nreplication: {self.site.status().message}"

    # ---- Checks

    def list_ready(self, class_name: str, name: str, *, newest: int = 0) -> list[ScheduledSnapshot]:
        """Return the VolumeSnapshots of a PVC that are ready, oldest first, or only that many of the `newest`."""
        items = self.kubernetes.list_all(VolumeSnapshot)
        spec = {"volumeSnapshotClassName": class_name, "source": {"persistentVolumeClaimName": name}}
        ready = [each for each in items if each["spec"] == spec and each["status"].get("readyToUse")]
        return [retention.parse_snapshot(from_manifest(VolumeSnapshot, each)) for each in ready[-newest:]]

    def find_unprotected(self) -> Iterator[str]:
        """Yield what is missing: a snapshot of this hour, a backup of the last day, or a point with all writes."""
        if not self.run.is_bucket_away:
            (replication,) = self.run.standby.service.manager.summarize()
            copies = {each.key for each in replication.volumes if not each.problem or _HAS_ZEROS in each.problem}
            if replication.last_point.taken_ms / 1000 < self._hour_began or not copies >= self.claims.keys():
                yield "the standby lacks a point of this hour"
        for name, claim in self.claims.items():
            if not any(taken_at(each) >= self._hour_began for each in self.list_ready(LOCAL_CLASS, name, newest=1)):
                yield f"{name} lacks a snapshot of this hour"
            created, _ = claim.history[0]
            newest = max([created, *map(taken_at, self.list_ready(BACKUP_CLASS, name, newest=1))])
            if not self.run.is_bucket_away and newest < self._hour_began - (DAY - 0.1) * HOUR:
                yield f"{name} lacks a backup of the last day"

    def compare_copies(self) -> None:
        """Compare the oldest and the newest snapshot of each PVC, and its copy at the standby, with the history."""
        for name, claim in self.claims.items():
            if self.run.is_bucket_away and name.startswith("restored"):
                # Its data may still be in the bucket.
                continue
            snapshots = self.list_ready(LOCAL_CLASS, name)
            for each in (snapshots[0], snapshots[-1]):
                stored = f"snapshot-{each.content.removeprefix('snapcontent-')}"
                self._compare(self.site, f"{claim.volume.path}@{stored}", claim.content_at(taken_at(each)))
        if not self.run.is_bucket_away:
            status = self.run.standby.status()
            copies = {each.key: each for each in status.volumes}
            for name, claim in self.claims.items():
                expected = claim.content_at(status.last_point.taken_ms / 1000)
                for block in self._bad_blocks if _HAS_ZEROS in copies[name].problem else ():
                    expected = expected.replace(block, bytes(BLOCK_SIZE))
                self._compare(self.run.standby, f"{copies[name].path}@{status.last_point.snapshot}", expected)

    def _compare(self, site: Site, name: str, expected: bytes) -> None:
        async def read() -> None:
            source = await (site.admin.reader(name) if "@" in name else site.admin.open(name, read_only=True))

            async def read_range(offset: int, length: int) -> bytes:
                return bytes(await source.read(offset, length))

            data, lost = await salvage(read_range, 0, VOLUME_BYTES)
            await source.close()
            readable = bytearray(expected)
            for block in lost:
                assert expected[block.start : block.stop] in self._bad_blocks, f"{name} has lost an intact block"
                readable[block.start : block.stop] = bytes(BLOCK_SIZE)
            assert data == readable, f"in hour {self.hour}: {name} has wrong data"

        site.do(read())

    def check_space(self) -> None:
        """Check bounds that follow from the settings and the PVCs, and not from how long the cluster has run."""
        contents = Counter(
            each["spec"]["volumeSnapshotClassName"] for each in self.kubernetes.list_all(VolumeSnapshotContent)
        )
        stored = {prefix: sum(map(len, objects.values())) for prefix, objects in self.run.objects.items()}
        ring = self.site.world.term().space.ledger.usage(self.claims["ring"].volume.id)
        # The backups of a deleted PVC stay for 30 days. A failed one stays until its successor is ready.
        backups = 2 * (_KEPT_BACKUPS + 1) + self.counts["nights of restored PVCs"]
        # The collector needs two daily passes, the first of which may be a day away.
        unused = 2 * 3
        bounds = {
            "local snapshots": (contents[LOCAL_CLASS], _KEPT_SNAPSHOTS * len(self.claims)),
            "backups": (contents[BACKUP_CLASS], backups),
            "bytes of backups": (stored[repository.PREFIX], 1.1 * VOLUME_BYTES * (contents[BACKUP_CLASS] + unused)),
            "bytes of points": (stored[bucket.PREFIX], 1.1 * VOLUME_BYTES * len(self.claims)),
            # The limit is 200%, and the writes after the last snapshot that it admits can add 100%.
            "bytes held by the ring's snapshots": (ring.held, 3 * VOLUME_BYTES),
            "tasks": (len(self.site.service.daemon._manager.runner.list_tasks()), 3 * len(self.claims)),
        }
        for name, site, scheduled in (("primary", self.site, contents[LOCAL_CLASS]), ("standby", self.run.standby, 0)):
            # Each volume also has a few points, or the snapshot of a backup.
            snapshots = len(site.snapshots())
            volumes = sum(not each.directory for each in site.admin.tables.entries.values())
            # The standby retains its copy of a deleted PVC.
            bounds[f"volumes of the {name}"] = volumes, 2 + self.counts["restores"]
            bounds[f"snapshots of the {name}"] = snapshots, scheduled + 3 * volumes
            bounds[f"files of the {name}"] = len(site.admin.chunk_files()), snapshots + 2 * volumes
        exceeded = {name: pair for name, pair in bounds.items() if pair[0] > pair[1]}
        assert not exceeded, f"in hour {self.hour}, these exceed their bounds: {exceeded}"

    # ---- Events

    def restore(self, name: str, position: int) -> None:
        """Create a PVC from one of the backups of another, and let its application use it at once."""
        backup = self.list_ready(BACKUP_CLASS, name)[position]
        handle = self.kubernetes.find(VolumeSnapshotContent, backup.content)["status"]["snapshotHandle"]
        new_name = f"restored{self.hour}"

        async def create() -> None:
            source = csi.VolumeContentSource(snapshot={"snapshot_id": handle})
            wanted = self._describe(new_name, encrypted=name == "ring")
            volume = await VolumeSources(self.backend).create(source, wanted, csi.CapacityRange())
            await self._bind(new_name, volume, self.claims[name].content_at(taken_at(backup)))

        self.site.do(create())
        self.counts["restores"] += 1
        self.replicate()

    def delete_restored(self) -> None:
        """Compare the restored PVC with its history, and delete it and its local snapshots."""
        name = next(each for each in self.claims if each.startswith("restored"))
        self.compare_copies()
        claim = self.claims.pop(name)
        self._compare(self.site, claim.volume.path, claim.content)
        self.kubernetes.delete_claim(name)
        # They would keep a whole chunk, which exceeds the limits of these tiny PVCs for `keepDeletedDays`.
        for each in self.list_ready(LOCAL_CLASS, name):
            self.site.do(self.kubernetes.client.delete(VolumeSnapshot, each.name, NAMESPACE))
        self.replicate()
        self.site.do(self.backend.delete(claim.volume, purge=False))

    def begin_outage(self) -> None:
        self.run.set_outage(True)

    def end_outage(self) -> None:
        self.run.set_outage(False)

    def begin_outage_during_upload(self) -> None:
        """Let the bucket fail as soon as Kubernetes has learned that the night's backups have begun."""
        store = self.site.service.daemon._repository._store
        store.full = True
        self.site.do(self.kubernetes.run_schedules())
        self.site.sleep(0.5)
        self.begin_outage()
        store.full = False
        statuses = [each["status"] for each in self.kubernetes.list_all(VolumeSnapshot)]
        assert any("creationTime" in each and not each["readyToUse"] for each in statuses), "no upload has begun"

    def rotate_key(self) -> None:
        self.run.rotate_key()

    def restart_service(self) -> None:
        self.run.restart_service(self.site)
        self.site.until(lambda: self.site.service.manager)

    def damage_block(self) -> None:
        """Flip a bit in the only replica of one of the database's blocks."""
        block = self.claims["database"].content[_BAD_OFFSET:][:BLOCK_SIZE]
        self._bad_blocks.add(block)
        (machine,) = self.site.world.chunkservers
        for copyset in machine.server.copysets.by_group.values():
            copyset.flush_applied()
        files = machine.disk.files(machine.disk.find(SimPath(f"/{machine.process.name}/data")))
        holders = [file for _, file in files if bytes(file.read(DATA_START + _BAD_OFFSET, BLOCK_SIZE)) == block]
        assert holders
        for file in holders:
            file.flip(DATA_START + _BAD_OFFSET, 0)

    def overwrite_block(self) -> None:
        """Let the database, and any PVC that was restored from it, overwrite the bad block with their next writes."""
        assert self.list_ready(BACKUP_CLASS, "database")[-1].lost, "the last backup has not noticed the bad block"
        self._overwrites_bad_block = True


@contextmanager
def open_shop(seed: int = 1) -> Iterator[Shop]:
    with long_run(seed) as run, pytest.MonkeyPatch.context() as patch:
        shop = Shop(run, seed)
        patch.setattr(claims, "_connect", lambda: shop.kubernetes.client)
        run.primary.do(shop.install())
        run.standby.apply(pb.ROLE_STANDBY)
        shop.replicate()
        yield shop


def at(day: int, hour: int) -> int:
    """Return the number of a run's hour. It begins at 23:00 UTC on day 0, and the backups start at 01:00."""
    return day * DAY + hour - 23


def restore(name: str, position: int) -> Callable[[Shop], None]:
    return lambda shop: shop.restore(name, position)


TWO_NIGHTS = {
    at(1, 3): [Shop.rotate_key],
    at(1, 4): [restore("database", 0), Shop.begin_outage],
    at(1, 6): [Shop.end_outage],
    at(1, 8): [Shop.delete_restored],
    at(1, 22): [Shop.damage_block],
    at(2, 1): [Shop.begin_outage_during_upload],
    at(2, 9): [Shop.end_outage],
    at(2, 10): [restore("ring", -1)],
    at(2, 11): [Shop.delete_restored, Shop.overwrite_block],
}
MONTH = {
    at(2, 10): [restore("database", 0)],
    at(3, 10): [Shop.delete_restored],
    # Short outages, by day and across the start of the night's backups.
    at(4, 12): [Shop.begin_outage],
    at(4, 14): [Shop.end_outage],
    at(5, 0): [Shop.begin_outage],
    at(5, 3): [Shop.end_outage],
    at(6, 9): [Shop.rotate_key],
    # A bad block that two backups meet.
    at(7, 15): [Shop.damage_block],
    at(9, 6): [Shop.overwrite_block],
    at(10, 8): [restore("database", -1)],
    at(10, 12): [Shop.delete_restored],
    # A restore that an outage interrupts, while its PVC is in use.
    at(12, 20): [restore("ring", -1), Shop.begin_outage],
    at(13, 4): [Shop.end_outage],
    at(15, 12): [Shop.delete_restored],
    # An outage that outlasts the deadline of the backups that it has interrupted.
    at(17, 1): [Shop.begin_outage_during_upload],
    at(17, 11): [Shop.end_outage],
    at(17, 12): [restore("ring", -1)],
    at(17, 13): [Shop.delete_restored],
    # The oldest backups need keys that are no longer active.
    at(19, 0): [Shop.rotate_key],
    at(20, 5): [restore("ring", 0)],
    at(20, 9): [Shop.delete_restored],
    # Everything at once, for more than two days. The oldest backup is now one of those with a bad block.
    at(22, 18): [restore("database", 0), Shop.begin_outage],
    at(23, 3): [Shop.rotate_key],
    at(23, 9): [Shop.damage_block],
    at(24, 2): [Shop.restart_service],
    at(25, 7): [Shop.end_outage],
    at(26, 4): [Shop.overwrite_block],
    at(26, 8): [Shop.delete_restored],
    at(28, 12): [restore("database", -1)],
    at(28, 14): [Shop.delete_restored],
    at(30, 12): [restore("ring", -1)],
    at(30, 14): [Shop.delete_restored],
}


def test_two_nights() -> None:
    with open_shop() as shop:
        shop.live(at(2, 13), TWO_NIGHTS)
        assert 1 < len(shop.list_ready(LOCAL_CLASS, "ring")) < 12, "the ring is not at the limit of its snapshots"


@pytest.mark.slow
def test_month() -> None:
    with open_shop() as shop:
        shop.live(31 * DAY, MONTH)
        assert len(shop.list_ready(LOCAL_CLASS, "database")) == _KEPT_SNAPSHOTS
        assert [len(shop.list_ready(BACKUP_CLASS, name)) for name in shop.claims] == [_KEPT_BACKUPS] * 2
        manager = shop.site.service.daemon._manager
        records = shop.site.do(manager.context.records.read(), shop.site.service.process).values()
        assert any(each.excess for each in records), "the namespace has not exceeded its limit in the bucket"
        newest = max((each.claim for each in records), key=lambda each: each.created_ms)
        assert newest.key == shop.site.world.master_keys.active


CHECKS = {"nights": test_two_nights, "month": test_month}
