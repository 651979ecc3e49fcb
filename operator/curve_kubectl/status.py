"""The summary that `kubectl curve status` shows."""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from msgspec import Struct
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import KubeObject
from curve_operator import names
from curve_storage.cli.output import size, styled_state
from curve_storage.diagnosis.causes import fold, name_only_claims
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.kube import NEGATIVE_CONDITIONS, Condition
from curve_storage.diagnosis.model import ClusterState, Status
from curve_storage.diagnosis.pool_usage import PoolUsage, list_pool_usage
from curve_storage.diagnosis.rates import measure
from curve_storage.diagnosis.report import CLAIM, CLUSTER, INFO, Finding, Load
from curve_storage.diagnosis.rules.kubernetes import CONDITION_CODES
from curve_storage.units import format_size

_ACTIVITY_CONDITIONS = ("Progressing", "Reconciling")
"""The conditions that only say whether work is going on. Neither of their values is a problem."""
_NEGATIVE_CONDITIONS = ("Stalled", *NEGATIVE_CONDITIONS)
"""The conditions that report a problem when True. All others do so when False."""


class Summary(Struct, kw_only=True):
    """The status of a cluster. None means that a value is not known, and `unknown` says what could not be read.

    Attributes:
        findings: The causes of the cluster's problems, except those that are among the `conditions`.
        claim_problems: The number of findings about single claims.
    """

    time: float
    status: Status | None
    pools: list[PoolUsage]
    findings: list[Finding]
    claim_problems: int
    conditions: list[Condition]
    load: Load | None
    backup_age_seconds: float | None
    rebuild_remaining_bytes: float | None
    rebuild_remaining_seconds: float | None
    unknown: dict[str, str]


def summarize(states: Sequence[ClusterState], objects: Sequence[KubeObject], namespace: str) -> Summary:
    """Return the summary that `kubectl curve status` shows for the cluster in `namespace`.

    `states` are consecutive states of the cluster, and `objects` are the Kubernetes objects that were read for them.
    """
    before = states[0]
    state = states[-1]
    assert state.kubernetes is not None
    backups = [
        datetime.fromisoformat(stamp).timestamp()
        for each in objects
        if isinstance(each, CurveCluster) and each.namespace == namespace and (stamp := each.status.get("lastBackup"))
    ]
    remaining = state.values("curve_rebuild_remaining_bytes")
    copied = sum(state.values("curve_rebuild_bytes_total")) - sum(before.values("curve_rebuild_bytes_total"))
    # Folding moves each finding that is merely the effect of another into that one's `effects`.
    causes = name_only_claims(fold(derive_findings(state, before)), state.names_without_claim())
    return Summary(
        time=state.time,
        status=state.status,
        pools=list_pool_usage(state.pools),
        findings=[each for each in causes if each.scope == CLUSTER and each.code not in CONDITION_CODES],
        claim_problems=sum(each.scope == CLAIM and each.severity != INFO for each in causes),
        conditions=[each for each in state.kubernetes.conditions if each.kind != names.SCHEDULE_KIND],
        load=None if before is state else measure(before, state).total,
        backup_age_seconds=max(0.0, state.time - max(backups)) if backups else None,
        rebuild_remaining_bytes=sum(remaining) if remaining else None,
        rebuild_remaining_seconds=sum(remaining) * (state.time - before.time) / copied
        if remaining and copied > 0
        else None,
        unknown=state.kubernetes.unknown | state.unknown,
    )


def needs_attention(condition: Condition) -> bool:
    """Return whether a resource's condition reports a problem that the status should list.

    A missing backup target does not count, because the status shows it separately.
    """
    if condition.type in _ACTIVITY_CONDITIONS or condition.reason == names.NO_BACKUP_TARGET:
        return False
    return condition.status == ("True" if condition.type in _NEGATIVE_CONDITIONS else "False")


def render(summary: Summary) -> Group:
    """Render the cluster's status for the terminal, leaving out the conditions that report no problem."""
    rows = [("health", summary.status.health if summary.status else "unknown")]
    reasons = {reason.code for reason in summary.status.reasons} if summary.status else set()
    for finding in summary.findings:
        rows += [(finding.severity, finding.summary), ("", finding.evidence)]
        # Of a cause's effects, show only those that the MDS gives as reasons for its health.
        rows += [("", effect.evidence) for effect in finding.effects if effect.code in reasons]
    if summary.claim_problems:
        rows.append(("single PVCs", f"{summary.claim_problems} with problems"))
    facts = Table.grid(padding=(0, 2))
    for label, text in (*rows, *_list_facts(summary)):
        facts.add_row(Text(label, style="bold"), styled_state(text))
    parts: list[RenderableType] = [facts]
    if bad := list(filter(needs_attention, summary.conditions)):
        conditions = Table("RESOURCE", "CONDITION", "STATUS", "AGE", "MESSAGE", box=None, pad_edge=False)
        for each in bad:
            age = _format_seconds(max(0.0, summary.time - each.since)) if each.since else "-"
            message = Text(each.message or each.reason)
            conditions.add_row(f"{each.kind}/{each.name}", each.type, each.status, age, message)
        parts += ["", conditions]
    if bad or summary.findings or summary.claim_problems:
        parts += ["", "For the affected PVCs and the remedies, run: kubectl curve doctor"]
    return Group(*parts)


def _list_facts(summary: Summary) -> Iterator[tuple[str, str]]:
    if status := summary.status:
        if status.copysets_healthy < status.copysets:
            yield "copysets", f"{status.copysets_healthy} of {status.copysets} healthy"
        if len(status.versions) > 1:
            yield "versions", f"{', '.join(status.versions)} at feature level {status.feature_level}"
    for each in summary.pools:
        pool = each.pool
        offline = f", of which {size(pool.offline)} is offline" if pool.offline else ""
        total = size(pool.capacity + pool.offline)
        usage = f"{total} with unknown use" if pool.used is None else f"{size(pool.used)} used of {total}"
        yield f"pool {each.name}", f"{usage}{offline} ({each.note or 'after replication'})"
    if load := summary.load:
        yield "load", f"{load.iops:.0f} IOPS, {format_size(load.read_bytes + load.write_bytes)}/s"
    if summary.rebuild_remaining_bytes:
        left = summary.rebuild_remaining_seconds
        estimate = "" if left is None else f", about {_format_seconds(left)}"
        yield "rebuild", f"{size(int(summary.rebuild_remaining_bytes))} left{estimate}"
    age = summary.backup_age_seconds
    yield "metadata backup", "none known" if age is None else f"{_format_seconds(age)} ago"


def _format_seconds(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))
