"""Render the results of a diagnosis for a terminal."""

from collections.abc import Callable, Iterable, Sequence
from enum import StrEnum
from typing import Final

from rich.console import Group, RenderableType
from rich.segment import Segment, Segments
from rich.style import Style
from rich.table import Table
from rich.text import Text

from curve_storage.diagnosis.kube import Schedule
from curve_storage.diagnosis.protection import Latest, Protection
from curve_storage.diagnosis.report import (
    CLAIM,
    CLUSTER,
    INFO,
    Explanation,
    Finding,
    Impact,
    Load,
    Rates,
    format_latency,
    format_names,
)
from curve_storage.units import format_age, format_size
from curve_storage.untrusted import printable

# The colors of the severities, states and verdicts. A cell gets one if its whole text is such a word.
_STYLES: Final = {
    **dict.fromkeys(("ok", "healthy", "protected"), "green"),
    **dict.fromkeys(("warning", "slow", "degraded", "unknown", "at risk"), "yellow"),
    **dict.fromkeys(("critical", "stuck", "broken", "unprotected"), "bold red"),
}
_BAR_WIDTH: Final = 30


class View(StrEnum):
    """The kind of object whose I/O load `curve top` lists."""

    PVCS = "pvcs"
    DISKS = "disks"
    NODES = "nodes"
    MOUNTS = "mounts"


def select_loads(rates: Rates, view: str) -> dict[str | int, Load]:
    """Return the I/O load of each object that one view of `curve top` lists, such as each PVC."""
    loads: dict[str | int, Load] = getattr(rates, "claims" if view == View.PVCS else view)
    return loads


def _text(text: str) -> Text:
    """Return text without markup or control characters, because users choose names and the messages of events."""
    return Text(printable(text), style=_STYLES.get(text, ""))


def _grid(rows: Iterable[Sequence[str]]) -> Table:
    grid = Table.grid(padding=(0, 2))
    for row in rows:
        grid.add_row(*map(_text, row))
    for column in grid.columns:
        column.overflow = "fold"
        column.no_wrap = column is not grid.columns[-1]
    return grid


def render_findings(findings: Sequence[Finding]) -> RenderableType:
    """Render findings in the order of `causes.prioritize`, so that the first line names the most important cause."""
    problems = [each for each in findings if each.severity != INFO]
    of_cluster = [each for each in problems if each.scope == CLUSTER]
    of_claims = [each for each in problems if each.scope == CLAIM]
    informational = [each for each in findings if each.severity == INFO]

    def titled(title: str, section: list[Finding]) -> list[RenderableType]:
        return ["", Text(title, style="bold"), "", _list_findings(section)] if section else []

    parts: list[RenderableType]
    if of_cluster:
        parts = [_list_findings(of_cluster), *titled("Problems of single PVCs:", of_claims)]
    elif of_claims:
        parts = [_list_findings(of_claims), "", Text("No problem of the cluster itself was found.", style="green")]
    else:
        parts = [Text("No problems were found.", style="green")]
    return Group(*parts, *titled("For your information:", informational))


def _list_findings(findings: Sequence[Finding]) -> RenderableType:
    rows: list[tuple[str, str]] = []
    for each in findings:
        count = f"{len(each.claims)}: " if len(each.claims) > 1 else ""
        details = [
            ("  evidence", each.evidence),
            ("  PVCs", count + format_names(each.claims)),
            *(("  effect", _describe_effect(effect, each)) for effect in each.effects),
            ("  remedy", each.remedy),
            ("  see", f"docs/{each.runbook}"),
        ]
        rows += [("", ""), (each.severity, f"{each.summary} ({each.code})")]
        rows += [(label, text) for label, text in details if text]
    return _grid(rows[1:])


def _describe_effect(effect: Finding, cause: Finding) -> str:
    # For a node that is down, the evidence only repeats that for each daemon, with advice that does not apply.
    if not effect.evidence or cause.code == "node_down":
        return effect.summary
    return f"{effect.summary.removesuffix('.')}: {effect.evidence}"


def render_explanation(explanation: Explanation) -> RenderableType:
    parts: list[RenderableType] = [Text.assemble(_text(f"{explanation.claim}: "), _text(explanation.verdict))]
    if explanation.causes:
        parts += ["", _list_findings(explanation.causes)]
    parts += ["", _grid((link.state, link.name, link.detail) for link in explanation.chain)]
    if (load := explanation.load) and load.iops:
        latency = f"mean latency {format_latency(load.latency)}, p99 {format_latency(load.p99)}"
        parts += ["", f"{load.iops:.0f} IOPS, {format_size(load.read_bytes + load.write_bytes)}/s, {latency}"]
    # `layers` divides the mean latency by where it is spent. Each part gets a bar in proportion to its share.
    if total := sum(explanation.layers.values()):
        parts.append(
            _grid(
                (f"  {layer}", format_latency(seconds), "█" * round(_BAR_WIDTH * seconds / total))
                for layer, seconds in explanation.layers.items()
            )
        )
    return Group(*parts)


def render_impact(impact: Impact) -> RenderableType:
    def count(claims: list[str]) -> str:
        return f"{len(claims)}: {format_names(claims)}" if claims else "none"

    rows = {
        f"Disks of {impact.target}": ", ".join(map(str, impact.disks)) or "none",
        "PVCs that stop if it fails": count(impact.stopped),
        **({"Other volumes that stop": count(impact.other_stopped)} if impact.other_stopped else {}),
        "PVCs that lose a replica": count(impact.degraded),
        "PVCs that are in use there": count(impact.attached),
        "Data to rebuild or drain": "unknown" if impact.bytes_to_copy is None else format_size(impact.bytes_to_copy),
        "Fits on the other disks": "yes" if impact.fits else f"no, because {impact.obstacle}",
    }
    return _grid(rows.items())


def _format_age(latest: Latest, now: float) -> str:
    if latest.state == "unknown":
        return "unknown"
    if latest.time is None:
        return "none"
    return format_age(max(now - latest.time, 0))


def _format_schedule(schedule: Schedule) -> str:
    if schedule.suspended:
        return f"{schedule.name} (suspended)"
    return f"{schedule.name} (failing)" if schedule.error else schedule.name


def render_protection(rows: Sequence[Protection], now: float) -> RenderableType:
    """Render a line for each PVC, with the ages of its last backup, verification, standby copy and snapshot.

    Lines are not wrapped, so that grep finds them.
    """
    if not rows:
        return Text("There are no PVCs.")
    lines = [["PVC", "PROTECTION", "BACKUP", "VERIFIED", "STANDBY", "SNAPSHOT", "SCHEDULES", "REASON"]]
    for row in rows:
        ages = (_format_age(each, now) for each in (row.backup, row.verification, row.replication, row.snapshot))
        schedules = ",".join(map(_format_schedule, row.schedules)) or "-"
        lines.append([row.name, row.verdict, *ages, schedules, ": ".join(filter(None, (row.reason, row.error)))])
    widths = [max(len(printable(cell)) for cell in column) for column in zip(*lines, strict=True)]
    segments = []
    for line in lines:
        # Only the reason can be empty. The last cell of a line is not padded, so that no line ends with spaces.
        cells = [_text(cell) for cell in line if cell]
        for cell, width in zip(cells[:-1], widths, strict=False):
            cell.pad_right(width + 2 - len(cell))
        segments += [*(Segment(cell.plain, Style.parse(str(cell.style) or "none")) for cell in cells), Segment.line()]
    return Segments(segments)


def _format_operations(load: Load) -> str:
    busiest = sorted(load.operations.items(), key=lambda item: -item[1])[:4]
    return ", ".join(f"{name} {rate:.0f}" for name, rate in busiest)


def render_top(rates: Rates, view: str) -> RenderableType:
    """Render the table of `curve top` for PVCs, disks, nodes or mounts, with the busiest row first.

    QUEUE is the average number of requests in progress, and SYNC the mean time to sync the write-ahead log.
    """
    loads = select_loads(rates, view)
    if not loads:
        return Text(f"No {'PVCs' if view == View.PVCS else view} have reported metrics.")
    columns: dict[str, Callable[[Load], str]] = {
        "IOPS": lambda load: f"{load.iops:.0f}",
        "READ": lambda load: f"{format_size(load.read_bytes)}/s",
        "WRITE": lambda load: f"{format_size(load.write_bytes)}/s",
        "P99": lambda load: format_latency(load.p99),
        "QUEUE": lambda load: f"{load.queue_depth:.1f}",
    }
    if view == View.DISKS:
        columns["SYNC"] = lambda load: format_latency(load.sync_latency)
    elif view == View.MOUNTS:
        columns["CACHE HITS"] = lambda load: "-" if load.cache_hit_ratio is None else f"{load.cache_hit_ratio:.0%}"
        columns["OPERATIONS"] = _format_operations
    table = Table(view.removesuffix("s").upper(), box=None, pad_edge=False, header_style="bold")
    for title in columns:
        table.add_column(title, justify="right")
    for name, load in sorted(loads.items(), key=lambda item: (-item[1].iops, item[0])):
        table.add_row(_text(str(name)), *(_text(cell(load)) for cell in columns.values()))
    return table
