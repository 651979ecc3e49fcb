"""Tests for the `Reconciling` and `Stalled` conditions, which kstatus-based tools use to wait for a resource."""

from dataclasses import replace
from typing import Any

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.controllers.cluster.status import build_status
from curve_operator.status.events import transitions
from curve_operator.status.publisher import error_status, with_kstatus
from curve_storage.errors import PermissionDenied


def told(world: Any, error: Exception | None = None) -> str:
    """Run one reconcile and return which of the two conditions is True, if any."""
    settings = world.settings
    observed = world.observed()
    plan, where = make_plan(settings, observed, world.now)
    world.carry_out(plan)
    made = build_status(settings, observed, plan, where, world.now)
    status = with_kstatus(
        from_manifest(CurveCluster, world.resource),
        error_status(ClusterStatus, from_manifest(CurveCluster, world.resource), error, world.now) if error else made,
        world.now,
    )
    events = transitions(world.status() if "status" in world.resource else None, status)
    assert not [event for event in events if event.reason.startswith(("Reconciling", "Stalled"))]
    world.resource["status"] = status.model_dump(mode="json", by_alias=True)
    return " ".join(
        each.type for each in status.conditions if each.type in ("Reconciling", "Stalled") and each.status == "True"
    )


def edit(world: Any, **spec: Any) -> None:
    world.resource["spec"] = {**world.resource["spec"], **spec}
    world.resource["metadata"]["generation"] += 1


def test_new_cluster_is_reconciling_until_it_is_ready(world: Any) -> None:
    assert told(world) == "Reconciling"
    world.settle()
    assert told(world) == ""


def test_rollout_is_reconciling_while_cluster_stays_ready(world: Any) -> None:
    world.settle()
    edit(world, image="curve:next")
    assert told(world) == "Reconciling"
    assert {each.type: each.status for each in world.status().conditions}["Ready"] == "True"


def test_reconciling_ends_with_the_change_and_ignores_later_faults(world: Any) -> None:
    world.settle()
    before = world.resource["spec"]["storage"]
    edit(world, storage={**before, "nodeSelector": None, "nodes": [{"name": f"n{n}"} for n in range(4)]})
    assert [told(world), told(world)] == ["Reconciling"] * 2 and world.status().phase == "Ready"
    edit(world, storage=before)
    assert told(world) == ""
    world.run(world.chunkservers()[0], ready=False)
    world.mds = replace(world.mds, health="degraded")
    assert told(world) == "" and world.status().waiting_for


def test_only_non_transient_errors_set_stalled(world: Any) -> None:
    world.settle()
    assert told(world, PermissionDenied("no")) == "Reconciling"
    assert told(world, KeyError("surprise")) == "Stalled"
    assert told(world) == ""
    edit(world, etcd={"tlsSecretName": "s"})
    assert told(world) == "Stalled"
