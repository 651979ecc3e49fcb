"""Test the PVCs that restore themselves, with both CSI controllers on a cluster that has a former cluster's bucket."""

import asyncio
import itertools
import json
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import pytest

from curve_csi.auto_restore.controller import AutoRestore
from curve_csi.auto_restore.listing import REUSE_SECONDS
from curve_csi.auto_restore.records import RECORD_ANNOTATION
from curve_csi.block import controller as block
from curve_csi.block.backend import BlockBackend
from curve_csi.fs import controller as fs
from curve_csi.fs.backend import FilesystemBackend
from curve_csi.fs.volume_id import VolumeId
from curve_csi.kube.nodes import create_node_directory
from curve_csi.options import Options
from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots.handles import BACKUP_BY_UUID
from curve_csi.spec.validation import RESERVED_PREFIX
from curve_kube.client import KubeClient
from curve_kube.connection import Request
from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import HELM_RELEASE, Manifest
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_storage.crypto.encryption import Sealer
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import Aborted, FailedPrecondition, Unavailable
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.snapshots import capture
from curve_storage.model.backup_series import series_of
from curve_storage.proto import backups_pb2, mds_pb2, metadata_pb2
from curve_storage.snapshotclone.maintenance.missing_backups import check_backups
from curve_storage.snapshotclone.tasks.namespace_limit import EXCESS_SECONDS
from curve_storage.telemetry.claims import CLAIM_LABEL, MANIFEST_LABEL, NAMESPACE_LABEL, NO_BACKUP, RESTORE_FROM
from curve_storage.units import GiB, MiB
from tests.simulation.cluster import administrator
from tests.simulation.cluster.administrator import Administrator
from tests.simulation.cluster.snapshotclone import KEYRING, BackupService
from tests.simulation.fs import backups as files
from tests.simulation.fs.backups import FilesAdministrator
from tests.simulation.fs.store import Store
from tests.simulation.fs.world import FILESYSTEM
from tests.simulation.runtime.rpc import SimChannel
from tests.support.fake_api_server import FakeApiServer

pytestmark = pytest.mark.timeout(600)
FORMER_SEED = 6
LABELS = {
    CLAIM_LABEL: "shop/data",
    NAMESPACE_LABEL: "shop",
    MANIFEST_LABEL: json.dumps({"spec": {"volumeMode": "Filesystem"}}),
}


@pytest.fixture(autouse=True)
def simulated_channels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("curve_storage.client.backups.tcp_channel", SimChannel)


@dataclass
class Former:
    """What remains of a cluster that has made two backups of the PVC shop/data. `contents` are those of the backups."""

    is_shared: bool
    id: str = ""
    keyring: Keyring = KEYRING
    objects: dict[str, bytes] = field(default_factory=dict)
    backups: list[str] = field(default_factory=list)
    contents: list[object] = field(default_factory=list)

    async def record(self, service: BackupService, backup: str, content: object) -> None:
        self.backups.append((await service.finish(backup)).id)
        self.contents.append(content)
        self.id = await service.manager.context.get_cluster_id()
        self.objects = dict(service.store.objects)
        self.keyring = service.manager.context.repository.sealer.keyring


@cache
def back_up_block_volume(*, encrypted: bool = False, vanished: int = 0) -> Former:
    former = Former(is_shared=False)

    async def scenario(admin: Administrator) -> None:
        service = await BackupService.start(admin)
        await admin.create("/v", "....")
        for contents in ("aaaa", "bbbb"):
            await admin.write("/v", contents)
            request = backups_pb2.CreateBackupRequest(volume=mds_pb2.VolumeRef(path="/v"), name=contents, labels=LABELS)
            await former.record(service, (await service.manager.create_backup(request)).id, contents)
        if vanished:
            for each in former.backups[-vanished:]:
                del service.store.objects[f"index/{each}"]
            await check_backups(service.manager.context)
            former.objects = dict(service.store.objects)

    administrator.run_scenario(scenario, encrypted=encrypted, seed=FORMER_SEED)
    return former


@cache
def back_up_shared_volume(*, encrypted: bool = False) -> Former:
    former = Former(is_shared=True)

    async def scenario(admin: FilesAdministrator) -> None:
        # In a backup that no VolumeSnapshot has made, only the labels of the directory name the PVC.
        volume = VolumeId("", FILESYSTEM, files.CLAIM)
        await FilesystemBackend(admin.connection).set_labels(volume, {CLAIM_LABEL: LABELS[CLAIM_LABEL]})
        for name, labels in (("scheduled", LABELS), ("manual", {})):
            await admin.write_files(a=40_000)
            await former.record(admin.service, await admin.start_backup(name, labels=labels), admin.files)

    files.run_scenario(scenario, encrypted=encrypted, seed=FORMER_SEED)
    return former


@pytest.fixture(params=[back_up_block_volume, back_up_shared_volume], ids=["block", "shared"])
def former(request: pytest.FixtureRequest) -> Former:
    return request.param()


@pytest.fixture
def former_block() -> Former:
    return back_up_block_volume()


class ApiServer(FakeApiServer):
    """An API server that takes time before and after each request, and refuses conflicting writes of Leases."""

    @asynccontextmanager
    async def send(self, request: Request) -> AsyncIterator[Any]:
        await asyncio.sleep(0.01)
        async with super().send(request) as response:
            await asyncio.sleep(0.01)
            yield response

    def answer(self, request: Request) -> tuple[int, Any]:
        if "/leases" in request.path and request.body:
            metadata = request.body["metadata"]
            stored = {each["metadata"]["name"]: each["metadata"] for each in self.collections.get("leases", ())}
            if stored.get(metadata["name"], {}).get("resourceVersion") != metadata.get("resourceVersion"):
                return 409, {"message": "conflict"}
            metadata["resourceVersion"] = str(len(self.requests))
        return super().answer(request)


class NewCluster:
    """The Kubernetes cluster that names `former`, with its provisioner and one of the CSI controllers."""

    def __init__(self, admin: Any, service: BackupService, former: Former) -> None:
        self.admin = admin
        self.service = service
        self.bucket = service.store
        self.bucket.objects.update(former.objects)
        service.manager.context.repository.sealer = Sealer(former.keyring)
        self.class_parameters = {"filesystem": FILESYSTEM} if former.is_shared else {"onDelete": "purge"}
        self.api = ApiServer()
        self.backup_spec: Manifest = {"restoreFrom": {"clusterId": former.id}}
        self.api.add(
            CurveCluster, {"metadata": {"name": "curve", "namespace": "system"}, "spec": {"backup": self.backup_spec}}
        )
        self.namespace = {"name": "shop", "uid": "first"}
        self.api.add(Namespace, {"metadata": self.namespace})
        self._is_shared = former.is_shared
        self.empty: object = {} if former.is_shared else "...."
        self.restart_controller()

    def restart_controller(self) -> None:
        cluster = self.admin.connection
        inner: Any = block.ControllerService(BlockBackend(cluster.mds, "driver"), create_node_directory({"node": ""}))
        if self._is_shared:
            inner = fs.ControllerService(FilesystemBackend(cluster), "driver")
        options = Options("controller", "", kind="fs" if self._is_shared else "block", cluster_resource="system/curve")
        self.controller = AutoRestore(inner, KubeClient(self.api), cluster, options)

    def add_claim(self, name: str = "data", mode: str = "Filesystem", **metadata: Any) -> Manifest:
        """Create a PVC, in place of any other of that name."""
        self.delete_claim(name)
        metadata |= {"name": name, "namespace": "shop", "uid": str(uuid.uuid4())}
        claim = {"metadata": metadata, "spec": {"volumeMode": mode}}
        self.api.add(PersistentVolumeClaim, claim)
        return claim

    def delete_claim(self, name: str = "data") -> None:
        claims = self.api.collections.setdefault("persistentvolumeclaims", [])
        claims[:] = [each for each in claims if each["metadata"]["name"] != name]

    async def create_volume(self, claim: Manifest, size: int = 2 * GiB, **fields: Any) -> csi.Volume:
        """Call CreateVolume as the provisioner does, and repeat it while its work continues."""
        metadata = claim["metadata"]
        name = f"pvc-{metadata['uid']}"
        names = {"pvc/namespace": "shop", "pvc/name": metadata["name"], "pv/name": name}
        request = csi.CreateVolumeRequest(
            name=name,
            capacity_range={"required_bytes": size},
            volume_capabilities=[{"mount": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}],
            parameters={RESERVED_PREFIX + key: value for key, value in names.items()} | self.class_parameters,
            **fields,
        )
        while True:
            with suppress(Aborted):
                return (await self.controller.CreateVolume(request, None)).volume

    async def provision(self, claim: Manifest, **fields: Any) -> object:
        """Create the volume of a PVC, and return its content."""
        await self.create_volume(claim, **fields)
        name = f"pvc-{claim['metadata']['uid']}"
        return await (self.admin.read_files(name) if self._is_shared else self.admin.read(f"/csi/{name}"))

    async def list_volumes(self) -> set[str]:
        reply = await self.controller.ListVolumes(csi.ListVolumesRequest(), None)
        return {each.volume.volume_id for each in reply.entries if "pvc-" in str(each.volume)}

    def list_events(self) -> list[str]:
        return [f"{each['reason']}: {each['message']}" for each in self.api.collections.get("events", ())]


def run(former: Former, scenario: Callable[[NewCluster], Awaitable[None]], *, encrypted: bool = False) -> None:
    async def with_files(admin: FilesAdministrator) -> None:
        await scenario(NewCluster(admin, admin.service, former))

    async def with_blocks(admin: Administrator) -> None:
        new = NewCluster(admin, await BackupService.start(admin, Store(admin.world)), former)
        await scenario(new)
        new.bucket.away = False
        await admin.until("the downloads end", lambda: all(each.ended for each in new.service.runner.list_tasks()))

    if former.is_shared:
        files.run_scenario(with_files, encrypted=encrypted)
    else:
        administrator.run_scenario(with_blocks, encrypted=encrypted)


async def retry_while_unavailable(call: Callable[[], Awaitable[object]]) -> object:
    for _ in range(20):
        with suppress(Unavailable):
            return await call()
    return await call()


def test_claim_waits_for_the_bucket_and_gets_its_newest_backup_once(former: Former) -> None:
    async def scenario(new: NewCluster) -> None:
        data = new.add_claim()
        other = new.add_claim("other")
        new.bucket.away = True
        for _ in range(3):
            for claim in (data, other):
                with pytest.raises(Unavailable, match=f"cannot be listed: .*does not serve.*{RESTORE_FROM}=none"):
                    await new.create_volume(claim)
            await asyncio.sleep(20)
        assert not await new.list_volumes()

        new.bucket.away = False
        # The PVC was expanded after its manifest was written.
        assert await new.provision(data, size=MiB) == former.contents[-1]
        assert await new.provision(other) == new.empty
        new.restart_controller()
        volume = await new.create_volume(data, size=MiB)
        assert volume.capacity_bytes == (GiB if former.is_shared else 2 * GiB)
        assert not volume.HasField("content_source")
        assert len(await new.list_volumes()) == 2

        # That the backup is used is known without the bucket.
        new.bucket.away = True
        assert await new.provision(new.add_claim()) == new.empty
        restored, without_backup, *_, used = new.list_events()
        assert restored.startswith("CurveCreatedFromBackup") and former.backups[-1] in restored
        assert without_backup.startswith("CurveCreatedEmpty") and "has no backup of it" in without_backup
        assert "an earlier PVC of this name has been restored" in used

    run(former, scenario)


@pytest.mark.parametrize("names_itself", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_claim_waits_while_an_adopted_cluster_has_its_volume(former: Former, names_itself: bool) -> None:
    async def scenario(new: NewCluster) -> None:
        lost = new.add_claim()
        handle = (await new.create_volume(lost)).volume_id
        cluster = await FilesystemBackend(new.admin.connection).cluster_id()
        # Kubernetes loses its state, and Curve is installed again on its disks.
        new.api.collections["leases"] = []
        new.api.collections["curveclusters"][0]["spec"]["earlierData"] = {"adopt": cluster}
        if names_itself:
            new.backup_spec["restoreFrom"] = {"clusterId": cluster}
        new.restart_controller()
        claim = new.add_claim()
        with pytest.raises(FailedPrecondition, match=f"no PersistentVolume .volumeHandle: {handle},"):
            await new.create_volume(claim)
        assert await new.list_volumes() == {handle}
        other = new.add_claim("other")
        assert await new.provision(other) == new.empty
        # A repeated call does not take its own volume for a lost one.
        new.restart_controller()
        assert await new.provision(other) == new.empty

        # The PVC must not be provisioned just before Kubernetes binds it.
        reference = {"namespace": "shop", "name": "data"}
        name = f"pvc-{lost['metadata']['uid']}"
        new.api.add(PersistentVolume, {"metadata": {"name": name}, "spec": {"claimRef": reference}})
        with pytest.raises(FailedPrecondition, match="no PersistentVolume"):
            await new.create_volume(claim)
        reference["uid"] = claim["metadata"]["uid"]
        await new.create_volume(new.add_claim())

        assert await new.provision(new.add_claim("other", annotations={RESTORE_FROM: NO_BACKUP})) == new.empty

    run(former, scenario)


def test_claim_waits_for_its_directory_in_a_file_system_that_is_adopted_later() -> None:
    async def scenario(new: NewCluster) -> None:
        admin = new.admin
        cluster = await FilesystemBackend(admin.connection).cluster_id()
        new.backup_spec["restoreFrom"] = {"clusterId": cluster}
        backup = admin.back_up_metadata()
        stores = {"/later": Store(admin.world)}
        admin.world.open_store = lambda location: stores.get(location, admin.world.store)
        found = await lifecycle.create(admin.connection, "later", store="/later", options={})
        # The controller lists the volumes before the directory is among them.
        new.api.collections["curveclusters"][0]["spec"]["earlierData"] = {"adopt": cluster}
        new.class_parameters = {"filesystem": "later"}
        handle = (await new.create_volume(new.add_claim())).volume_id
        assert "filesystem_found" in await admin.restore_metadata(backup)

        claim = new.add_claim()
        for filesystem in (FILESYSTEM, "later"):
            new.class_parameters = {"filesystem": filesystem}
            with pytest.raises(FailedPrecondition, match=f"file system {found.id}.*{RESTORE_FROM}=none"):
                await new.create_volume(claim)
        request = metadata_pb2.AdoptRequest(id=found.id, name=found.name, store=found.store, prefix=found.prefix)
        await lifecycle.adopt(admin.connection, request)
        with pytest.raises(FailedPrecondition, match=f"no PersistentVolume .volumeHandle: {handle},"):
            await new.create_volume(claim)
        await new.create_volume(new.add_claim("other"))

    run(back_up_shared_volume(), scenario)


def test_restore_continues_after_a_crash_at_any_moment_although_the_setting_is_removed(former: Former) -> None:
    async def scenario(new: NewCluster) -> None:
        setting = dict(new.backup_spec)
        continued = 0
        for step in itertools.count():
            new.api.collections["leases"] = []
            new.backup_spec.update(setting)
            claim = new.add_claim()
            call = asyncio.create_task(new.create_volume(claim))
            finished, _ = await asyncio.wait([call], timeout=0.03 * step)
            call.cancel()
            new.restart_controller()
            if new.api.collections["leases"]:
                new.backup_spec.clear()
                continued += 1
            assert await new.provision(claim) == former.contents[-1]
            new.backup_spec.update(setting)
            assert await new.provision(new.add_claim()) == new.empty
            volumes = await new.list_volumes()
            assert len(volumes) == 2
            for each in volumes:
                await new.controller.DeleteVolume(csi.DeleteVolumeRequest(volume_id=each), None)
            if finished:
                break
        assert continued >= 5

    run(former, scenario)


def test_claim_that_is_deleted_during_its_restore_does_not_use_up_the_backup(former: Former) -> None:
    async def scenario(new: NewCluster) -> None:
        first = new.add_claim()
        call = asyncio.create_task(new.create_volume(first))
        while not new.api.collections.get("leases"):
            await asyncio.sleep(0.001)
        second = new.add_claim()
        abandoned = await call
        assert await new.provision(second) == former.contents[-1]
        # The provisioner repeats the first call to learn which volume it must delete.
        assert await new.create_volume(first) == abandoned
        assert await new.provision(new.add_claim()) == new.empty

    run(former, scenario)


@pytest.mark.slow
def test_claim_with_a_new_owner_or_a_helm_release_gets_its_backup_again(former_block: Former) -> None:
    def owned_by(uid: str) -> Manifest:
        return {"ownerReferences": [{"kind": "StatefulSet", "uid": uid}]}

    async def scenario(new: NewCluster) -> None:
        assert await new.provision(new.add_claim(**owned_by("first"))) == "bbbb"
        assert await new.provision(new.add_claim(**owned_by("first"))) == new.empty
        assert await new.provision(new.add_claim(**owned_by("second"))) == "bbbb"
        helm = {HELM_RELEASE: "shop"}
        for _ in range(2):
            assert await new.provision(new.add_claim(annotations=helm)) == "bbbb"

    run(former_block, scenario)


def test_claim_of_a_recreated_namespace_gets_its_backup_once_more(former_block: Former) -> None:
    async def scenario(new: NewCluster) -> None:
        assert await new.provision(new.add_claim()) == "bbbb"
        new.namespace["uid"] = "second"
        assert await new.provision(new.add_claim()) == "bbbb"
        assert await new.provision(new.add_claim()) == new.empty

    run(former_block, scenario)


@pytest.mark.parametrize(("owner", "content"), [("first", "...."), ("second", "bbbb")])
def test_claim_waits_for_its_owner_if_its_predecessor_had_one(former_block: Former, owner: str, content: str) -> None:
    async def scenario(new: NewCluster) -> None:
        await new.create_volume(new.add_claim(ownerReferences=[{"kind": "StatefulSet", "uid": "first"}]))
        claim = new.add_claim()
        with pytest.raises(FailedPrecondition, match=f"has an owner.*{RESTORE_FROM}=none"):
            await new.create_volume(claim)
        claim["metadata"]["ownerReferences"] = [{"kind": "StatefulSet", "uid": owner}]
        assert await new.provision(claim) == content

    run(former_block, scenario)


@pytest.mark.parametrize("first", ["restored itself", "had a source", "opted out", "had another time"])
def test_reinstalled_claim_waits_if_the_present_cluster_has_backed_it_up(former_block: Former, first: str) -> None:
    async def scenario(new: NewCluster) -> None:
        helm = {HELM_RELEASE: "shop"}
        claim = new.add_claim(annotations=helm | ({RESTORE_FROM: NO_BACKUP} if first == "opted out" else {}))
        source = {"snapshot": {"snapshot_id": BACKUP_BY_UUID + former_block.backups[-1]}}
        if first == "had another time":
            new.backup_spec["restoreFrom"]["at"] = "2100-01-01T00:00Z"
        await new.create_volume(claim, volume_content_source=source if first == "had a source" else None)
        new.backup_spec["restoreFrom"].pop("at", None)
        volume = mds_pb2.VolumeRef(path=f"/csi/pvc-{claim['metadata']['uid']}")
        request = backups_pb2.CreateBackupRequest(volume=volume, name="nightly", labels=LABELS)
        await new.service.finish((await new.service.manager.create_backup(request)).id)
        await asyncio.sleep(REUSE_SECONDS)

        claim = new.add_claim(annotations=helm)
        with pytest.raises(FailedPrecondition, match=f"has newer backups.*{RESTORE_FROM}=ID.*{RESTORE_FROM}=none"):
            await new.create_volume(claim)
        claim["metadata"]["annotations"] = {RESTORE_FROM: former_block.backups[-1]}
        assert await new.provision(claim) == "bbbb"

    run(former_block, scenario)


def test_damaged_backup_keeps_the_claim_waiting_until_it_names_another(former: Former) -> None:
    async def scenario(new: NewCluster) -> None:
        older, newest = former.backups
        uploader = uuid.UUID(newest).bytes[:8].hex()
        (pack,) = [name for name in former.objects if f"/pack-{uploader}" in name]
        del new.bucket.objects[pack]
        claim = new.add_claim()
        # The service first waits for a missing object to reappear, which can take longer than one call.
        with pytest.raises(FailedPrecondition, match=f"{pack.partition('/')[2]}.*{RESTORE_FROM}=ID"):
            await retry_while_unavailable(lambda: new.create_volume(claim))
        assert not await new.list_volumes()
        claim["metadata"]["annotations"] = {RESTORE_FROM: older}
        assert await new.provision(claim) == former.contents[0]

    run(former, scenario)


@pytest.mark.parametrize("wants_backup", [False, True])
def test_annotation_ends_a_restore_that_is_stuck(wants_backup: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    former = back_up_shared_volume()

    async def scenario(new: NewCluster) -> None:
        older, newest = former.backups
        get = new.bucket.get

        async def get_unless_of_newest(name: str, offset: int, length: int) -> bytes | memoryview:
            if f"/pack-{uuid.UUID(newest).bytes[:8].hex()}" in name:
                raise Unavailable("500 InternalError")
            return await get(name, offset, length)

        claim = new.add_claim()
        with monkeypatch.context() as patch:
            patch.setattr(new.bucket, "get", get_unless_of_newest)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(new.create_volume(claim), 60)
            claim["metadata"]["annotations"] = {RESTORE_FROM: older if wants_backup else NO_BACKUP}
            content = await asyncio.wait_for(new.provision(claim), 200)
        assert content == (former.contents[0] if wants_backup else new.empty)

    run(former, scenario)


def test_annotation_that_comes_after_the_volume_is_not_ignored(former: Former) -> None:
    async def scenario(new: NewCluster) -> None:
        claim = new.add_claim()
        await new.create_volume(claim)
        # The controller has crashed before it could record the delivery.
        annotations = new.api.collections["leases"][0]["metadata"]["annotations"]
        record = json.loads(annotations[RECORD_ANNOTATION])
        record["restores"][f"pvc-{claim['metadata']['uid']}"]["is_delivered"] = False
        annotations[RECORD_ANNOTATION] = json.dumps(record)
        claim["metadata"]["annotations"] = {RESTORE_FROM: former.backups[0]}
        with pytest.raises(Unavailable, match=r"from another backup.*Remove the annotation"):
            await new.create_volume(claim)
        claim["metadata"]["annotations"] = {}
        assert await new.provision(claim) == former.contents[-1]

    run(former, scenario)


@pytest.mark.parametrize(("vanished", "remaining"), [(1, "aaaa"), (2, None)])
def test_vanished_backup_keeps_the_claim_waiting_until_it_is_deleted(vanished: int, remaining: str | None) -> None:
    former = back_up_block_volume(vanished=vanished)

    async def scenario(new: NewCluster) -> None:
        claim = new.add_claim()
        with pytest.raises(FailedPrecondition, match=f"{former.backups[-1]}.*has vanished"):
            await new.create_volume(claim)
        assert not await new.list_volumes()
        if remaining:
            await new.service.delete(former.backups[-1])
            await asyncio.sleep(REUSE_SECONDS)
            assert await new.provision(claim) == remaining

    run(former, scenario)


@pytest.mark.parametrize("back_up", [back_up_block_volume, back_up_shared_volume], ids=["block", "shared"])
def test_encrypted_volume_is_decrypted_only_on_request(back_up: Callable[..., Former]) -> None:
    former = back_up(encrypted=True)

    async def plain(new: NewCluster) -> None:
        claim = new.add_claim()
        with pytest.raises(FailedPrecondition, match=f"does not encrypt.*{former.backups[-1]}"):
            await new.create_volume(claim)
        claim["metadata"]["annotations"] = {RESTORE_FROM: former.backups[-1]}
        assert await new.provision(claim) == former.contents[-1]

    async def encrypting(new: NewCluster) -> None:
        if not former.is_shared:
            new.class_parameters["encrypted"] = "true"
        assert await new.provision(new.add_claim()) == former.contents[-1]

    run(former, plain)
    run(former, encrypting, encrypted=True)


def test_claims_wait_for_the_cluster_resource_the_right_id_and_the_key(former_block: Former) -> None:
    async def scenario(new: NewCluster) -> None:
        claims = [new.add_claim(), new.add_claim("other")]

        async def expect_waiting(cause: str) -> None:
            for claim in claims:
                with pytest.raises((FailedPrecondition, Unavailable), match=cause):
                    await new.create_volume(claim)
            assert not await new.list_volumes()

        resources = new.api.collections.pop("curveclusters")
        await expect_waiting("the CurveCluster does not exist")
        new.api.collections["curveclusters"] = resources
        new.backup_spec["restoreFrom"] = {"clusterId": "misspelt"}
        await expect_waiting(f"no backup of any PVC of cluster misspelt.* are: {former_block.id}")
        new.backup_spec["restoreFrom"] = {"clusterId": former_block.id, "at": "2027-13-01T00:00Z"}
        await expect_waiting("the time in .* is invalid")
        new.backup_spec["restoreFrom"] = {"clusterId": former_block.id, "at": "1999-01-01T00:00Z"}
        await expect_waiting("only later backups")
        new.backup_spec["restoreFrom"] = {"clusterId": former_block.id}
        repository = new.service.manager.context.repository
        repository.sealer = Sealer(Keyring("k2", {"k2": bytes(32)}))
        await expect_waiting("is unreadable: .*k1")

        repository.sealer = Sealer(KEYRING)
        await asyncio.sleep(REUSE_SECONDS)
        assert [await new.provision(each) for each in claims] == ["bbbb", "...."]

    run(former_block, scenario)


def test_claims_that_need_no_backup_leave_it_for_the_one_that_does(former_block: Former) -> None:
    async def scenario(new: NewCluster) -> None:
        with pytest.raises(FailedPrecondition, match="its volumeMode is Block"):
            await new.create_volume(new.add_claim(mode="Block"))

        new.bucket.away = True
        new.restart_controller()
        source = new.add_claim(annotations={RESTORE_FROM: NO_BACKUP})
        assert await new.provision(source) == "...."
        clone = {"volume": {"volume_id": (await new.create_volume(source)).volume_id}}
        assert await new.provision(new.add_claim(), volume_content_source=clone) == "...."
        assert await new.provision(new.add_claim(ownerReferences=[{"kind": "Pod", "controller": True}])) == "...."
        new.backup_spec["restoreFrom"] = {"clusterId": await new.service.manager.context.get_cluster_id()}
        assert await new.provision(new.add_claim()) == "...."
        # Only the administrator can turn the restores on.
        with pytest.raises(FailedPrecondition, match="names no former cluster"):
            await new.create_volume(new.add_claim(annotations={RESTORE_FROM: former_block.backups[0]}))

        new.bucket.away = False
        new.backup_spec["restoreFrom"] = {"clusterId": former_block.id}
        assert await new.provision(new.add_claim()) == "bbbb"
        assert await new.provision(new.add_claim(annotations={RESTORE_FROM: former_block.backups[0]})) == "aaaa"
        new.backup_spec["restoreFrom"] = {"clusterId": former_block.id, "at": "2100-01-01T00:00Z"}
        assert await new.provision(new.add_claim()) == "bbbb"

    run(former_block, scenario)


def test_claim_gets_the_backup_of_a_file_system_snapshot_whose_directory_is_gone() -> None:
    former = Former(is_shared=True)

    async def back_up(admin: FilesAdministrator) -> None:
        volume = VolumeId("", FILESYSTEM, files.CLAIM)
        await FilesystemBackend(admin.connection).set_labels(volume, {CLAIM_LABEL: LABELS[CLAIM_LABEL]})
        await admin.back_up("monday", labels=LABELS)
        await admin.write_files(a=40_000)
        async with open_session(admin.connection, FILESYSTEM) as session:
            await capture.create(session, "tuesday", None)
        await admin.remove(files.CLAIM)
        await former.record(admin.service, await admin.start_backup("tuesday", snapshot="tuesday"), admin.files)

    async def scenario(new: NewCluster) -> None:
        assert await new.provision(new.add_claim()) == former.contents[-1]

    files.run_scenario(back_up, seed=FORMER_SEED)
    run(former, scenario)


def test_claim_gets_the_backup_of_a_snapshot_whose_volume_is_gone() -> None:
    former = Former(is_shared=False)

    async def back_up(admin: Administrator) -> None:
        service = await BackupService.start(admin)
        await admin.create("/v", "abcd")
        snapshot = await admin.snapshot("/v@tuesday")
        volume = mds_pb2.VolumeRef(id=snapshot.volume_id)
        labels = {CLAIM_LABEL: LABELS[CLAIM_LABEL]}
        await admin.call(admin.mds.namespace.UpdateVolume, mds_pb2.UpdateVolumeRequest(volume=volume, labels=labels))
        await admin.delete("/v", keep_snapshots=True)
        await asyncio.sleep(60)
        request = backups_pb2.CreateBackupRequest(volume=volume, sn=snapshot.sn, name="tuesday")
        await former.record(service, (await service.manager.create_backup(request)).id, "abcd")

    async def scenario(new: NewCluster) -> None:
        assert await new.provision(new.add_claim()) == "abcd"

    administrator.run_scenario(back_up, seed=FORMER_SEED)
    run(former, scenario)


def test_manual_backup_is_listed_with_the_namespace_of_its_claim() -> None:
    former = back_up_shared_volume()

    async def scenario(new: NewCluster) -> None:
        client = FilesystemBackend(new.admin.connection).backups
        assert [each.id for each in await client.list_backups(labels={NAMESPACE_LABEL: "shop"})] == former.backups
        assert not await client.list_backups(labels={NAMESPACE_LABEL: "other"})

    run(former, scenario)


def test_maintenance_of_the_new_cluster_keeps_the_former_backups(former_block: Former) -> None:
    async def scenario(new: NewCluster) -> None:
        claim = new.add_claim()
        await new.provision(claim)
        service = new.service
        await service.finish(service.runner.list_tasks()[0].id)
        volume = mds_pb2.VolumeRef(path=f"/csi/pvc-{claim['metadata']['uid']}")
        own = await service.manager.create_backup(
            backups_pb2.CreateBackupRequest(volume=volume, name="n", labels=LABELS)
        )
        await service.finish(own.id)
        assert series_of(own.id) != series_of(former_block.backups[0])
        await service.collect()
        await service.manager.namespace_limit.check(2 * EXCESS_SECONDS)
        await service.delete(own.id)
        await service.collect()
        assert former_block.objects.items() <= new.bucket.objects.items()

    run(former_block, scenario)
