"""Test snapshots, clones and backups through the file system's CSI controller, on a simulated cluster."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from curve_csi.fs.backend import FilesystemBackend
from curve_csi.fs.controller import ControllerService
from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.status_codes import SourceNotFound
from curve_csi.snapshots.parameters import CONTENT_NAME
from curve_storage.errors import Aborted, AlreadyExists, OutOfRange, SnapshotSpaceFull
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.client.meta import access_grant
from curve_storage.fs.maintenance import trash
from curve_storage.snapshotclone.api.service import BackupsService
from curve_storage.units import GiB
from tests.simulation.fs.backups import CLAIM, FilesAdministrator, run_scenario
from tests.simulation.fs.store import Store
from tests.simulation.fs.world import FILESYSTEM

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]
SOURCE = f"/{FILESYSTEM}/{CLAIM}"


class Sidecars:
    """Calls a new controller, and repeats each call until its work is complete."""

    def __init__(self, admin: FilesAdministrator) -> None:
        self.backend = FilesystemBackend(admin.connection)
        # The simulated snapshotclone service has no network address.
        service = BackupsService(lambda: admin.service.manager, tls=False)
        methods = ("Create", "List", "Delete", "Restore", "GetTask")
        self.backend.backups.rpc = SimpleNamespace(
            **{each: partial(getattr(service, each), context=None) for each in methods}
        )
        self._controller = ControllerService(self.backend, "driver")

    async def call(self, method: str, **fields: Any) -> Any:
        for _ in range(20):
            with suppress(Aborted):
                return await getattr(self._controller, method)(getattr(csi, f"{method}Request")(**fields), None)
        raise AssertionError(f"{method} does not finish")

    async def snapshot(self, name: str, source: str, **parameters: str) -> str:
        for _ in range(60):
            reply = await self.call("CreateSnapshot", name=name, source_volume_id=source, parameters=parameters)
            if reply.snapshot.ready_to_use:
                assert (reply.snapshot.source_volume_id, reply.snapshot.size_bytes) == (source, GiB)
                return reply.snapshot.snapshot_id
            await asyncio.sleep(0.2)
        raise AssertionError(f"{name} does not become ready")

    async def copy(self, name: str, *, snapshot: str = "", volume: str = "", **parameters: str) -> str:
        reply = await self.call(
            "CreateVolume",
            name=name,
            volume_capabilities=[{"mount": {}, "access_mode": {"mode": "MULTI_NODE_READER_ONLY"}}],
            parameters={"filesystem": FILESYSTEM, **parameters},
            volume_content_source={"volume": {"volume_id": volume}}
            if volume
            else {"snapshot": {"snapshot_id": snapshot}},
        )
        assert reply.volume.capacity_bytes == GiB and reply.volume.HasField("content_source")
        return reply.volume.volume_id


def test_copies_keep_their_content_and_a_new_controller_finds_them_without_their_sources() -> None:
    async def scenario(admin: FilesAdministrator) -> None:
        sidecars = Sidecars(admin)
        before = admin.files
        local = await sidecars.snapshot("one", SOURCE)
        backup = await sidecars.snapshot("two", SOURCE, type="backup")
        await admin.write_files(a=30_000)
        sources = {"local": {"snapshot": local}, "backup": {"snapshot": backup}}
        sources |= {f"clone{number}": {"volume": SOURCE} for number in range(5)}
        copies = await asyncio.gather(*(sidecars.copy(name, **source) for name, source in sources.items()))
        with pytest.raises(AlreadyExists, match="another source"):
            await sidecars.copy("local", snapshot=backup)

        await admin.remove(CLAIM)
        sidecars = Sidecars(admin)
        assert await sidecars.snapshot("one", SOURCE) == local
        for each in (local, backup, local, backup):
            await sidecars.call("DeleteSnapshot", snapshot_id=each)
            assert not (await sidecars.call("ListSnapshots", snapshot_id=each)).entries
        assert [await sidecars.copy(name, **source) for name, source in sources.items()] == copies
        assert [await admin.read_files(name) for name in sources] == [before] * 2 + [admin.files] * 5
        with pytest.raises(SourceNotFound):
            await sidecars.copy("late", snapshot=local)

    run_scenario(scenario)


def test_limit_of_the_storage_class_refuses_snapshots_and_clones_but_not_backups() -> None:
    async def scenario(admin: FilesAdministrator) -> None:
        sidecars = Sidecars(admin)
        limited = await sidecars.copy("limited", volume=SOURCE, snapshotSpacePercent="0")
        with pytest.raises(SnapshotSpaceFull, match="snapshotSpacePercent"):
            await sidecars.snapshot("refused", limited)
        with pytest.raises(SnapshotSpaceFull):
            await sidecars.copy("refused", volume=limited)
        await sidecars.snapshot("backup", limited, type="backup")

    run_scenario(scenario)


def test_volume_is_copied_to_another_file_system_and_back_from_a_snapshot() -> None:
    async def scenario(admin: FilesAdministrator) -> None:
        sidecars = Sidecars(admin)
        backend = sidecars.backend
        with pytest.raises(OutOfRange, match="files"):
            await sidecars.copy("small", volume=SOURCE, filesystem="second", maxFiles="1")
        alone = await sidecars.copy("alone", volume=SOURCE, filesystem="second")
        snapshot = await sidecars.snapshot("last", alone, **{CONTENT_NAME: "content"})
        with pytest.raises(AlreadyExists):
            await sidecars.snapshot("last", SOURCE)
        await sidecars.call("DeleteVolume", volume_id=alone)
        async with backend.access("second") as metadata:
            await trash.purge(metadata, await trash.list_items(metadata))
        await sidecars.copy("back", snapshot=snapshot)
        await sidecars.call("DeleteSnapshot", snapshot_id=snapshot)
        assert await admin.read_files("back") == admin.files

    async def with_several_filesystems(admin: FilesAdministrator) -> None:
        """Give each file system its own store, and turn off the ledger, which knows only one."""
        async with lifecycle.admin_access(admin.connection, FILESYSTEM) as (grant, _):
            stores = defaultdict(lambda: Store(admin.world), {grant.filesystem.prefix: admin.world.store})
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(access_grant, "open_store", lambda location, prefix, *_: stores[prefix])
            patch.setattr(admin.world.ledger, "applied", lambda *_: None)
            await lifecycle.create(admin.connection, "second", store=grant.filesystem.store, options={})
            await scenario(admin)

    run_scenario(with_several_filesystems)
