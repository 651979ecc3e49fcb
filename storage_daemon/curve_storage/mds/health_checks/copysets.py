"""Health checks that turn the survey of all copysets into *reasons*, the messages on why the cluster is unhealthy.

The *survey* groups the unhealthy copysets by their problem. A reason's first argument is its stable code, for which
`remedy` returns the advice. A `critical` reason makes the cluster unavailable instead of degraded.
"""

from collections.abc import Iterable

from curve_storage.diagnosis.catalog import remedy
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_survey import CopysetSurvey
from curve_storage.mds.health_checks.reason import (
    HealthReason,
    describe_server,
    list_copysets,
    local_pool_id,
)
from curve_storage.untrusted import shell_word


def check_copysets(context: MdsContext, survey: CopysetSurvey) -> Iterable[HealthReason]:
    """Report the copysets that lack a quorum or replicas, and what keeps them from being repaired or moved."""
    if unavailable := survey.unavailable:
        yield HealthReason(
            "copyset_unavailable",
            f"{len(unavailable)} copysets have no leader with a quorum, so I/O to their chunks is blocked: "
            f"{list_copysets(unavailable)}. {remedy('copyset_unavailable')}",
            critical=True,
        )
    if creating := survey.creating:
        yield HealthReason("copyset_creating", f"{creating} copysets are being created. {remedy('copyset_creating')}")
    if lost := survey.lost:
        yield HealthReason(
            "replica_lost",
            f"{len(lost)} copysets have a corrupt or missing replica that must be rebuilt: {list_copysets(lost)}",
        )
    if waiting := survey.too_few_members:
        yield HealthReason(
            "copyset_degraded",
            f"{len(waiting)} copysets have fewer replicas than they should: {list_copysets(waiting)}",
        )
    if stuck := survey.stuck:
        yield HealthReason(
            "recovery_stuck",
            f"{len(stuck)} copysets have lost a replica that cannot be rebuilt, because no chunkserver in an unused "
            f"zone is available: {list_copysets(stuck)}. {remedy('recovery_stuck')}",
        )
    if crowded := survey.crowded:
        yield HealthReason(
            "zone_shared",
            f"{len(crowded)} copysets have two replicas in one zone: {list_copysets(crowded)}. {remedy('zone_shared')}",
        )
    yield from _check_lagging_replicas(context, survey)
    yield from _check_drains(context, survey)
    yield from _check_disabled_schedulers(context, survey)


def _check_lagging_replicas(context: MdsContext, survey: CopysetSurvey) -> Iterable[HealthReason]:
    for chunkserver_id, groups in sorted(survey.behind.items()):
        yield HealthReason(
            "replica_behind",
            f"{describe_server(context.tables.chunkservers[chunkserver_id])} is running, but lacks the latest writes "
            f"of {len(groups)} copysets: {list_copysets(groups)}. Do not stop any other chunkserver. Unless it is "
            "catching up after an outage, check its disk and network, or drain it: "
            f"curve chunkserver drain {shell_word(context.tables.disk_of(chunkserver_id))}",
            chunkserver_id=chunkserver_id,
            pool_id=local_pool_id(context, chunkserver_id),
        )


def _check_drains(context: MdsContext, survey: CopysetSurvey) -> Iterable[HealthReason]:
    for chunkserver_id, groups in sorted(survey.stuck_drains.items()):
        record = context.tables.chunkservers[chunkserver_id]
        # A failed disk counts as draining, but nothing can be copied from a local one.
        if all(map(context.is_lost_local, groups)):
            continue
        place = f"pool {record.pool}" if record.is_local else "an unused zone"
        yield HealthReason(
            "drain_stuck",
            f"{describe_server(record)} cannot be drained: no chunkserver in {place} "
            f"can take {len(groups)} of its copysets: {list_copysets(groups)}. Add a chunkserver, or cancel the "
            f"drain: curve chunkserver activate {shell_word(record.disk_id)}",
            chunkserver_id=chunkserver_id,
            pool_id=local_pool_id(context, chunkserver_id),
        )


def _check_disabled_schedulers(context: MdsContext, survey: CopysetSurvey) -> Iterable[HealthReason]:
    """Report disabled schedulers, but only while they have pending work, because disabling one is deliberate."""
    for scheduler, waiting in survey.pending.items():
        if waiting and not context.scheduler_enabled(scheduler):
            yield HealthReason(
                "scheduler_off",
                f"{waiting} copysets are waiting for the {scheduler} scheduler, which is disabled. To enable "
                f"it, run: curve scheduler enable {shell_word(scheduler)}",
            )
