"""Test that the block driver takes the snapshots and backups of a set at one instant, on a simulated cluster."""

import asyncio
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.snapshots.backups import BlockBackups
from curve_csi.block.snapshots.local import LocalSnapshots
from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots import barrier, claims
from curve_csi.snapshots.catalog import SnapshotCalls
from curve_csi.snapshots.parameters import CONTENT_NAME
from curve_kube.objects.decoding import from_manifest
from curve_storage.client.backups import reserved_name
from curve_storage.errors import Aborted, SnapshotSpaceFull
from curve_storage.model import snapshot_space
from curve_storage.model.snapshot_space import RESERVED_LABEL
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.snapshotclone.api.service import BackupsService
from curve_storage.snapshotclone.steps import context
from curve_storage.telemetry.claims import SET_ANNOTATION
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(autouse=True)
def kubernetes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every VolumeSnapshot belongs to one set of three."""

    async def require(kind: Any, name: str, namespace: str = "") -> Any:
        metadata = {"name": "x", "namespace": "shop", "uid": "uid", "annotations": {SET_ANNOTATION: "run/3"}}
        return from_manifest(kind, {"metadata": metadata, "spec": {"source": {"persistentVolumeClaimName": "x"}}})

    monkeypatch.setattr(claims, "_connect", lambda: SimpleNamespace(require=require))


class Driver:
    """A CSI controller, and a sidecar that repeats its requests."""

    def __init__(self, admin: Administrator, service: BackupService) -> None:
        self._backend = backend = BlockBackend(admin.connection.mds, "driver")
        backend.barrier = barrier.Barrier(admin.connection.clock)
        # The simulated snapshotclone service has no network address.
        rpc = BackupsService(lambda: service.manager, tls=False)
        backend.backups.rpc = SimpleNamespace(
            **{each: partial(getattr(rpc, each), context=None) for each in ("Create", "List")}
        )
        self._calls = SnapshotCalls(LocalSnapshots(backend), BlockBackups(backend))

    async def request(self, name: str, kind: str) -> csi.Snapshot:
        source = str(await self._backend.id_of(await self._backend.get_by_path(f"/{name}")))
        parameters = {"type": kind, "csi.storage.k8s.io/volumesnapshot/name": name, CONTENT_NAME: "snapcontent-uid"}
        request = csi.CreateSnapshotRequest(name=f"of-{name}", source_volume_id=source, parameters=parameters)
        return (await self._calls.CreateSnapshot(request, None)).snapshot

    async def take(self, name: str, kind: str) -> int:
        """Return the time of the snapshot once it is ready."""
        for _ in range(200):
            with suppress(Aborted):
                if (snapshot := await self.request(name, kind)).ready_to_use:
                    return snapshot.creation_time.ToMilliseconds()
            await asyncio.sleep(0.5)
        raise AssertionError(f"the snapshot of {name} does not become ready")


async def start(admin: Administrator) -> tuple[BackupService, Driver]:
    service = await BackupService.start(admin)
    for name in "abc":
        await admin.create(f"/{name}", "a...")
    return service, Driver(admin, service)


@pytest.mark.parametrize("kind", ["local", "backup"])
def test_members_are_cut_together_even_if_their_requests_are_far_apart(kind: str) -> None:
    async def scenario(admin: Administrator) -> None:
        service, driver = await start(admin)
        for name in "ab":
            with pytest.raises(Aborted, match="of 3 have arrived"):
                await driver.request(name, kind)
        assert not await admin.snapshots()
        times = {await driver.take("c", kind)}
        await admin.write("/a", "bb..")
        # The other two requests are repeated much later, and reach another controller.
        await asyncio.sleep(5)
        await service.runner.expire(3600)
        times |= {await Driver(admin, service).take(name, kind) for name in "ab"}
        assert len(times) == 1
        if kind == "local":
            listed = await admin.connection.mds.snapshots.List(snapshots_pb2.ListRequest())
            assert [each.group for each in listed.snapshots] == [""] * 3
            return
        backups = await service.manager.catalog.list_backups()
        for each in backups:
            await service.finish(each.id)
        await service.restore(next(each.id for each in backups if each.name == "of-a"), "/restored")
        await admin.expect({"/restored": "a..."})
        assert not await admin.snapshots()

    run_scenario(scenario)


def test_missing_or_refused_member_holds_up_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(barrier, "SET_TIMEOUT_SECONDS", 1.0)

    async def scenario(admin: Administrator) -> None:
        _, driver = await start(admin)
        request = mds_pb2.CreateVolumeRequest(path="/full", size=1 << 30, labels={snapshot_space.PARAMETER: "0"})
        await admin.connection.mds.namespace.CreateVolume(request)
        first, second, refused = await asyncio.gather(
            *(driver.take(name, "local") for name in ("a", "b", "full")), return_exceptions=True
        )
        assert isinstance(first, int) and first == second and isinstance(refused, SnapshotSpaceFull)
        assert await driver.take("c", "local") > first
        assert all(await asyncio.gather(*(driver.take(name, "backup") for name in "ab")))

    run_scenario(scenario)


def test_reserved_snapshot_is_deleted_if_its_backup_never_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(admin: Administrator) -> None:
        service, _ = await start(admin)
        volume = await service.manager.context.get_volume(mds_pb2.VolumeRef(path="/a"))
        request = snapshots_pb2.CreateTogetherRequest(
            names={volume.id: reserved_name("never")}, labels={RESERVED_LABEL: "true"}
        )
        rpc = admin.connection.mds.snapshots
        assert [len((await rpc.CreateTogether(request)).snapshots) for _ in range(2)] == [1, 0]
        monkeypatch.setattr(context, "RESERVATION_SECONDS", 0)
        await service.runner.expire(3600)
        assert not await admin.snapshots()

    run_scenario(scenario)
