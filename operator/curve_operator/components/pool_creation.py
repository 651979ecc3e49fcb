"""Create a pool of chunkservers or metaservers once its daemons have registered with the MDS, and report on it.

A *slot* is one disk with the daemon that should run on it. A *view* is the MDS's report on one daemon.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from curve_kube.objects.workloads import StatefulSet
from curve_operator.components.base import PlanContext
from curve_operator.model.actions import ConditionUpdate, CreatePool, Plan
from curve_operator.model.observed import parse_time
from curve_operator.model.placement import Slot

REGISTRATION_TIMEOUT = timedelta(minutes=10)
"""How long the operator waits for all disks of a new pool to register with the MDS.

After that it creates the pool without the missing disks, if the others suffice.
"""


@dataclass(frozen=True)
class PoolSpec:
    """A desired pool and how to report on it.

    Attributes:
        condition: The type of the pool's condition.
        hint: The advice to give if there are too few daemons.
    """

    pool: CreatePool
    condition: str
    hint: str


def plan_pool(
    context: PlanContext, plan: Plan, slots: Sequence[Slot], desired: PoolSpec, *, component: str, mds_serves: bool
) -> ConditionUpdate:
    """Plan the creation of a pool once enough daemons have registered, and return its condition.

    `component` is "chunkserver" or "metaserver". `mds_serves` is whether enough MDS pods are running.
    `mds.known` is whether it has answered in this reconcile.
    """
    mds = context.observed.mds
    pool = desired.pool

    def condition(ok: bool | None, reason: str, text: str) -> ConditionUpdate:
        return ConditionUpdate(desired.condition, ok, reason, text)

    if not mds_serves or not mds.known:
        if mds_serves:
            plan.wait_for(f"the MDS to respond: {mds.error}")
        return condition(None, "NoMds", f"pool {pool.name}: {mds.error}")
    present = mds.pool(pool.name)
    if present is not None:
        # The CRD's rules cannot see this if the pool was removed from the spec and added again.
        if present.replicas != pool.replicas:
            text = (
                f"pool {pool.name} exists with {present.replicas} replicas: remove it and its disks from spec, "
                "and add them again with that number"
            )
            return condition(False, "ReplicasDiffer", text)
        healthy = present.copysets_healthy == present.copysets
        text = f"pool {pool.name}: {present.copysets_healthy} of {present.copysets} copysets healthy"
        return condition(True, "Healthy" if healthy else "CopysetsDegraded", text)
    # The pool does not exist yet. It is created when all its disks have registered, or enough of them in time.
    views = {slot.name: context.observed.view_of(slot.name) for slot in slots}
    online = {name: view for name, view in views.items() if view is not None and view.online}
    missing = [slot.name for slot in slots if slot.name not in online]
    zones = {view.zone for view in online.values()}
    enough = len(online) >= pool.replicas and len(zones) >= pool.zones
    plural = f"{component}s"
    may_omit_missing = enough and context.now - first_started(context, slots) > REGISTRATION_TIMEOUT
    if missing and not may_omit_missing:
        text = f"pool {pool.name}: {len(online)} of {len(slots)} {plural} registered; missing {missing[0]}"
        plan.wait_for(text)
        return condition(False, f"WaitingFor{plural.capitalize()}", text)
    if not enough:
        text = (
            f"pool {pool.name} needs {pool.replicas} {plural} in {pool.zones} zones, but there are {len(online)} "
            f"in {len(zones)}: {desired.hint}"
        )
        plan.wait_for(text)
        return condition(False, f"TooFew{plural.capitalize()}", text)
    why = f"{len(online)} {plural} in {len(zones)} zones are registered"
    plan.add(replace(pool, reason=why))
    return condition(False, "Creating", f"pool {pool.name} is being created")


def first_started(context: PlanContext, slots: Sequence[Slot]) -> datetime:
    """Return when the first StatefulSet of these disks was created, or else when the cluster was."""
    workloads = [each for slot in slots if (each := context.observed.get(StatefulSet, slot.name))]
    times = [text for each in workloads if (text := each.metadata.creation_timestamp)]
    return min(map(parse_time, times), default=context.observed.created)
