"""Test that the operator loses nothing of the objects that it reads as structs and then writes again."""

from datetime import UTC, datetime
from typing import Any
from unittest.mock import AsyncMock

from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.api.stored_status import read_status
from curve_operator.controllers import node_certificates
from curve_operator.model.actions import Apply


def test_status_of_a_later_version_loses_only_the_values_that_are_unknown() -> None:
    disk = {"name": "a", "node": "n", "path": "/d", "id": 7, "state": "Scrubbing"}
    stored = {"phase": "Hibernating", "clusterId": "c-1", "disks": [disk], "added": True}
    status = read_status(ClusterStatus, stored)
    assert (status.phase, status.cluster_id) == ("Pending", "c-1")
    assert (status.disks[0].id, status.disks[0].state) == (7, "Waiting")
    assert disk["state"] == "Scrubbing"


def test_claim_template_keeps_fields_that_the_structs_lack(make_world: Any) -> None:
    claim_set = {"name": "fast", "count": 3, "storageClassName": "ssd", "size": "100Gi"}
    world = make_world({"nodes": ["n0", "n1", "n2"], "storage": {"volumeClaimSets": [claim_set]}})
    world.settle()
    name = world.chunkservers()[0]
    live = world.objects["StatefulSet", name]
    claim = live["spec"]["volumeClaimTemplates"][0]["spec"]
    claim["addedInALaterKubernetes"] = "kept"
    # This drift makes the operator apply the StatefulSet again.
    live["spec"]["replicas"] = 2
    applied = [each.manifest for each in world.plan().actions if isinstance(each, Apply)]
    (workload,) = (each for each in applied if (each["kind"], each["metadata"]["name"]) == ("StatefulSet", name))
    assert workload["spec"]["volumeClaimTemplates"][0]["spec"] == claim


async def test_refused_certificate_request_keeps_all_fields_of_its_approval() -> None:
    approval = {"type": "Approved", "status": "True", "lastUpdateTime": "2027-01-01T00:00:00Z"}
    request = {"metadata": {"name": "r"}, "spec": {"username": "stranger"}, "status": {"conditions": [approval]}}
    kube = AsyncMock()
    signer = node_certificates.SignerCluster("system", "curve")
    await node_certificates.process_request(kube, request, signer, datetime.now(UTC))
    kept, added = kube.patch.await_args.args[-1]["status"]["conditions"]
    assert kept == approval and added["type"] == "Failed"
