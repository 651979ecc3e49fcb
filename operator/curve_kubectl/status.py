"""The summary that `kubectl curve status` shows."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any

from msgspec import Struct
from rich.console import Group
from rich.table import Table
from rich.text import Text

from curve_operator import names
from curve_storage.cli.output import printable, size, styled_state
from curve_storage.diagnosis.kube import Condition
from curve_storage.diagnosis.model import ClusterState, Status
from curve_storage.diagnosis.rates import measure
from curve_storage.diagnosis.report import Load
from curve_storage.units import format_size


class Summary(Struct, kw_only=True):
    """The status of a cluster. None means that a value is not known, and `unknown` says what could not be read."""

    status: Status | None
    conditions: list[Condition]
    load: Load | None
    backup_age_seconds: float | None
    rebuild_remaining_bytes: float | None
    rebuild_remaining_seconds: float | None
    unknown: dict[str, str]


def summarize(states: Sequence[ClusterState], objects: Sequence[dict[str, Any]], namespace: str) -> Summary:
    """Summarize consecutive states, and the Kubernetes objects behind them, for the cluster in `namespace`."""
    before, state = states[0], states[-1]
    assert state.kubernetes is not None
    backups = [
        datetime.fromisoformat(stamp).timestamp()
        for each in objects
        if each["metadata"].get("namespace") == namespace and (stamp := each.get("status", {}).get("lastBackup"))
    ]
    remaining = state.values("curve_rebuild_remaining_bytes")
    copied = sum(state.values("curve_rebuild_bytes_total")) - sum(before.values("curve_rebuild_bytes_total"))
    return Summary(
        status=state.status,
        conditions=[each for each in state.kubernetes.conditions if each.kind != names.SCHEDULE_KIND],
        load=None if before is state else measure(before, state).total,
        backup_age_seconds=max(0.0, state.time - max(backups)) if backups else None,
        rebuild_remaining_bytes=sum(remaining) if remaining else None,
        rebuild_remaining_seconds=sum(remaining) * (state.time - before.time) / copied
        if remaining and copied > 0
        else None,
        unknown=state.kubernetes.unknown | state.unknown,
    )


def render(summary: Summary) -> Group:
    """Render a summary for the terminal."""
    rows: list[tuple[str, str]] = []
    if status := summary.status:
        rows += [("health", status.health), *(("", each.message) for each in status.reasons + status.notices)]
        rows += [
            ("mds leader", status.leader),
            ("copysets", f"{status.copysets_healthy} of {status.copysets} healthy"),
            ("disks", f"{size(status.used)} of {size(status.capacity)} used, after replication"),
            ("versions", f"{', '.join(status.versions)} at feature level {status.feature_level}"),
        ]
    else:
        rows += [("health", "unknown"), ("", summary.unknown["status"])]
    if load := summary.load:
        rows.append(("load", f"{load.iops:.0f} IOPS, {format_size(load.read_bytes + load.write_bytes)}/s"))
    if summary.rebuild_remaining_bytes:
        left = summary.rebuild_remaining_seconds
        estimate = "" if left is None else f", about {timedelta(seconds=round(left))}"
        rows.append(("rebuild", f"{size(int(summary.rebuild_remaining_bytes))} left{estimate}"))
    age = summary.backup_age_seconds
    rows.append(("metadata backup", "none known" if age is None else f"{timedelta(seconds=round(age))} ago"))
    facts = Table.grid(padding=(0, 2))
    for label, text in rows:
        facts.add_row(Text(label, style="bold"), styled_state(printable(text)))
    conditions = Table("RESOURCE", "CONDITION", "STATUS", "MESSAGE", box=None, pad_edge=False)
    for each in summary.conditions:
        conditions.add_row(
            f"{each.kind}/{each.name}", each.type, each.status, Text(printable(each.message or each.reason))
        )
    return Group(facts, "", conditions)
