"""Test the block driver's controller in a simulated cluster that has a local pool."""

from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots.jobs import Jobs
from curve_csi.spec.topology import node_key
from curve_storage.errors import Aborted
from curve_storage.snapshotclone.api.service import BackupsService
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.scenarios.test_local_volumes import LocalAdministrator, run

pytestmark = pytest.mark.timeout(600)
KEY = node_key("driver")


def test_restarted_controller_follows_a_copy_whose_disk_is_down() -> None:
    """After a final error, the provisioner would forget the request, although the copy still creates its volume."""

    async def scenario(admin: LocalAdministrator) -> None:
        service = await BackupService.start(admin)
        backend = BlockBackend(admin.mds, "driver")
        api = BackupsService(lambda: service.manager, tls=False)
        backend.backups.rpc = SimpleNamespace(
            Copy=partial(api.Copy, context=None), GetTask=partial(api.GetTask, context=None)
        )
        source = str(await backend.id_of(await backend.get_by_path("/replicated")))

        async def create_after_restart(node: str) -> Any:
            controller = ControllerService(backend, FixedNodes({}))
            controller._sources._copies = Jobs(wait_seconds=0)
            request = csi.CreateVolumeRequest(
                name="copy",
                volume_capabilities=[{"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}],
                parameters={"pool": "local"},
                volume_content_source={"volume": {"volume_id": source}},
                accessibility_requirements={"preferred": [{"segments": {KEY: node}}]},
            )
            return (await controller.CreateVolume(request, None)).volume

        with pytest.raises(Aborted):
            await create_after_restart("node")
        await admin.lose_node()
        for node in ("node", "other"):
            with pytest.raises(Aborted):
                await create_after_restart(node)
        admin.start(admin.machine)
        (task,) = service.runner.list_tasks()
        await service.finish(task.id)
        assert (await create_after_restart("other")).accessible_topology[0].segments[KEY] == "node"
        await admin.expect({"/csi/copy": "r..."})

    run(scenario)
