"""The data of each page, which a template of the same name renders and the API returns as JSON.

Each page is built from a `View`, which has only what the user may see, and from the query parameters of the URL.
`view.cluster` is None for a tenant, who sees only the PVCs of some namespaces. `view.outage` says why the data is not
current, and is otherwise empty. `view.findings` are all problems, and `view.causes` are the same grouped by root cause,
both with the worst first. `view.rates` has the load between the last two collections of data, and its `seconds` is 0
until there are two. A `needs_cluster` page is refused to tenants.

A *claim* is a PVC, or a volume without one. Both are described by a `Volume`, whose `path` is empty while the PVC is
unbound, and whose `id` is 0 unless it is a block volume. On the page "Protection", its *verdict* says whether it is
unprotected, at risk or protected, or that this is unknown.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from curve_storage.dashboard.activity import concerns_storage, describe_event
from curve_storage.dashboard.backend import SourceListing
from curve_storage.dashboard.history import RANGES, History, forecast
from curve_storage.dashboard.monitor import CHARTED, find_total_load
from curve_storage.dashboard.view import View
from curve_storage.diagnosis.impact import assess_impact
from curve_storage.diagnosis.model import NO_BACKUP_STORE, ClusterState, Volume
from curve_storage.diagnosis.pool_usage import PoolUsage, list_pool_usage
from curve_storage.diagnosis.protection import VERDICTS, find_listing_gap
from curve_storage.diagnosis.replications import list_replications
from curve_storage.diagnosis.report import CLAIM, CLUSTER, INFO, SEVERITIES, Explanation, Impact, Load
from curve_storage.diagnosis.restore_points import list_restore_points
from curve_storage.errors import InvalidArgument, NotFound, Unavailable
from curve_storage.model.holder import ObjectServerHolder

PAGE_SIZE = 50
BUSIEST_CLAIMS = 5
RESTORE_POINTS = 10
SOURCE_WARNINGS = 10
ONGOING_PROBLEMS = 5

Query = Mapping[str, str]
Data = dict[str, Any]


@dataclass(frozen=True)
class Page:
    """A page. One with a `parent` is reached from that page, and is not in the menu."""

    name: str
    title: str
    build: Callable[[View, Query], Data]
    needs_cluster: bool = False
    parent: str = ""

    @property
    def path(self) -> str:
        return "/" if self.name == "overview" else f"/{self.name}"

    def load(self, view: View, query: Query) -> Data:
        if self.needs_cluster:
            view.require_cluster()
        # No collection has succeeded yet.
        if not view.state.time:
            raise Unavailable(view.outage, todo="The dashboard keeps trying")
        # Every page names the parts of the state that could not be read. Having no backup target is not such a failure.
        gaps = view.state.unknown | view.kubernetes.unknown
        unknown = {part: reason for part, reason in gaps.items() if reason != NO_BACKUP_STORE}
        return {
            "collected_at": view.state.time,
            "outage": view.outage,
            "unknown": unknown,
            "headline": view.causes[0] if view.causes else None,
            **self.build(view, query),
        }


@dataclass(frozen=True)
class ClaimRow:
    """A claim with its load. `status` is the severity of its worst finding, or else says whether it is in use."""

    name: str
    status: str
    volume: Volume
    load: Load | None


# The sort keys of the list of claims. Loads are negated to put the highest first, so 1 puts unmeasured claims last.
_CLAIM_ORDERS: dict[str, Callable[[ClaimRow], Any]] = {
    "name": lambda row: row.name,
    "status": lambda row: (*SEVERITIES, "pending", "unknown", "in use", "unused").index(row.status),
    "size": lambda row: -row.volume.size,
    "iops": lambda row: -row.load.iops if row.load else 1,
    "throughput": lambda row: -row.load.read_bytes - row.load.write_bytes if row.load else 1,
    "latency": lambda row: -(row.load.p99 or 0) if row.load else 1,
}


def _choose(query: Query, name: str, choices: Collection[str]) -> str:
    """Return a query parameter, whose default is the first choice."""
    value = query.get(name, next(iter(choices)))
    if value not in choices:
        raise InvalidArgument(f"the parameter `{name}` is not valid", todo=f"Use one of {', '.join(choices)}")
    return value


def _paginate(rows: Sequence[Any], query: Query, parameter: str = "page", size: int = PAGE_SIZE) -> Data:
    pages = max(math.ceil(len(rows) / size), 1)
    try:
        page = min(max(int(query.get(parameter, "1")), 1), pages)
    except ValueError:
        raise InvalidArgument(f"the parameter `{parameter}` is not a number") from None
    shown = rows[(page - 1) * size : page * size]
    return {"rows": shown, "total": len(rows), "page": page, "pages": pages, "parameter": parameter}


def _read_history(history: History | None, query: Query) -> Data | None:
    """Return the points of a chart, with one column for each name in CHARTED, or None if nothing was measured."""
    time_range = _choose(query, "range", RANGES)
    points = history.read(time_range) if history else None
    # An interval without a measurement is None in every column, so it suffices to test the first.
    if points is None or all(value is None for value in points.columns[0]):
        return None
    return {"times": points.times, **dict(zip(CHARTED, points.columns, strict=True))}


def _sum(state: ClusterState, metric: str, **labels: str) -> float | None:
    values = state.values(metric, **labels)
    return sum(values) if values else None


def _is_in_use(volume: Volume) -> bool:
    """Return whether a volume serves workloads, on a node or through an object server."""
    return bool(volume.nodes) or isinstance(volume.holder, ObjectServerHolder)


def _list_claims(view: View, volumes: Sequence[Volume]) -> list[ClaimRow]:
    # The findings are sorted worst first, so in reverse order the worst of each claim is stored last.
    worst = {name: each.severity for each in reversed(view.findings) if each.severity != INFO for name in each.claims}
    rows = []
    for volume in volumes:
        if not volume.path:
            use = "pending"
        elif _is_in_use(volume):
            use = "in use"
        else:
            use = "unused"
        status = "unknown" if view.outage else worst.get(volume.name, use)
        rows.append(ClaimRow(volume.name, status, volume, view.rates.claims.get(volume.name)))
    return rows


def _is_changeable(volume: Volume) -> bool:
    """Return whether the actions on claims apply, which is to block volumes and to bound claims."""
    return bool(volume.id or (volume.claim and volume.path))


def _forecast_pool(histories: Mapping[str, History], usage: PoolUsage) -> Data:
    pool = usage.pool
    history = histories.get(pool.name) if pool.used is not None and pool.capacity else None
    return {"usage": usage, "forecast": history and forecast(history.read("24h"), pool.capacity)}


def _overview(view: View, query: Query) -> Data:
    state = view.state
    volumes = list(filter(state.is_claim, state.volumes))
    rows = _list_claims(view, volumes)
    # The causes are sorted by importance. The first real problem is shown on its own, above the lists of the others.
    lead = next((each for each in view.causes if each.severity != INFO), None)
    others = [each for each in view.causes if each is not lead]
    data: Data = {
        "lead": lead,
        "findings": _paginate([each for each in others if each.scope == CLUSTER], query),
        "claim_findings": _paginate([each for each in others if each.scope == CLAIM], query, "claim_page"),
        "claims": len(rows),
        "protection": Counter(row.verdict for row in view.get_protection()),
        "claims_in_use": sum(1 for volume in volumes if _is_in_use(volume)),
        "provisioned": sum(volume.size for volume in volumes if volume.path),
        "busiest": sorted(rows, key=_CLAIM_ORDERS["iops"])[:BUSIEST_CLAIMS],
        "load": find_total_load(state, view.rates),
        "status": state.status,
    }
    if view.cluster:
        data |= {
            "history": _read_history(view.cluster.total_history, query),
            "pools": [_forecast_pool(view.cluster.pool_histories, each) for each in list_pool_usage(state.pools)],
            "disks": state.disks,
            "rebuild_remaining": _sum(state, "curve_rebuild_remaining_bytes"),
        }
    return data


def _claims(view: View, query: Query) -> Data:
    text = query.get("q", "").strip().lower()
    volumes = [v for v in view.state.volumes if text in " ".join([v.name, v.path, *v.pods, *v.nodes]).lower()]
    order = _choose(query, "sort", _CLAIM_ORDERS)
    rows = sorted(_list_claims(view, volumes), key=_CLAIM_ORDERS[order])
    return {
        "sort": order,
        "claims": _paginate([row for row in rows if view.state.is_claim(row.volume)], query),
        "others": _paginate([row for row in rows if not view.state.is_claim(row.volume)], query, "others"),
    }


def _claim(view: View, query: Query) -> Data:
    volume = view.find_claim(query.get("name", ""))
    try:
        explanation = view.explain(volume.name)
    # While no MDS answers, a volume may be known only from its last answer.
    except NotFound, Unavailable:
        explanation = Explanation(claim=volume.name, verdict="unknown")
    events = [
        describe_event(event)
        for event in view.kubernetes.events
        if event.namespace == volume.namespace and event.name in (volume.claim, *volume.pods)
    ]
    return {
        "claim": _list_claims(view, [volume])[0],
        "explanation": explanation,
        "is_changeable": _is_changeable(volume),
        "protection": next((row for row in view.get_protection() if row.name == volume.name), None),
        "restore_points": _paginate(list_restore_points(view.state, volume), query, size=RESTORE_POINTS),
        "history": _read_history(view.histories.get(volume.name), query),
        "disks": view.state.disks_of(volume),
        "events": sorted(events, key=lambda entry: -entry.time)[:PAGE_SIZE],
    }


def _nodes(view: View, query: Query) -> Data:
    return {
        "color": _choose(query, "color", ("state", "use", "latency")),
        "pools": view.state.pools,
        "disks": view.state.disks,
        "loads": view.rates.disks,
        "down": [name for each in view.findings if each.code == "node_down" for name in each.names],
    }


def find_impact(view: View, target: str) -> Impact:
    """Return the impact of losing a node or disk, or raise Unavailable instead of answering from old data."""
    view.require_cluster()
    if view.outage:
        raise Unavailable(f"cannot assess the impact: {view.outage}", todo="See the findings on the overview")
    return assess_impact(view.state, target)


def _impact(view: View, query: Query) -> Data:
    impact = find_impact(view, query.get("target", ""))
    return {"impact": impact, "disks": [disk for disk in view.state.disks if disk.id in impact.disks]}


def _filesystems(view: View, query: Query) -> Data:
    state = view.state
    rows = []
    for each in state.filesystems:
        quotas = _list_claims(view, [volume for volume in state.volumes if volume.filesystem == each.name])
        rows.append(
            {
                "filesystem": each,
                "stored": _sum(state, "curve_fs_data_bytes", filesystem=each.name),
                "free": _sum(state, "curve_fs_store_free_bytes", filesystem=each.name),
                "unsent": _sum(state, "curve_fs_unsent_bytes", filesystem=each.name),
                "loads": {
                    mount.node: view.rates.mounts.get(f"{each.name}@{mount.node}")
                    for mount in each.mounts
                    if mount.node
                },
                "quotas": _paginate(quotas, query, f"quotas{each.id}"),
            }
        )
    return {"filesystems": rows}


def _protection(view: View, query: Query) -> Data:
    state = view.state
    text = query.get("q", "").strip().lower()
    verdict = _choose(query, "verdict", ("all", *VERDICTS))
    rows = [row for row in view.get_protection() if text in row.name.lower()]
    counts = Counter(row.verdict for row in rows)
    shown = _paginate([row for row in rows if verdict in ("all", row.verdict)], query)
    names = {row.name for row in shown["rows"]}
    return {
        "verdict": verdict,
        "counts": {each: counts[each] for each in VERDICTS},
        "claims": shown,
        "is_complete": not (view.outage or find_listing_gap(state)),
        "changeable": [volume.name for volume in state.volumes if volume.name in names and _is_changeable(volume)],
        "can_restore_deleted": view.recovery is not None,
        "trash": _paginate(sorted(state.trash, key=lambda volume: -volume.deleted), query, "trash"),
        "replications": _paginate(list_replications(state), query, "replications"),
        "has_backup_store": state.unknown.get("backups") != NO_BACKUP_STORE,
        "metadata_backup": max(state.values("curve_metadata_backup_last_success_timestamp_seconds"), default=None),
        "scrub": min(state.values("curve_scrub_last_completed_timestamp_seconds"), default=None),
        "certificate_expiry": min(state.values("curve_certificate_expiry_timestamp_seconds"), default=None),
    }


def _restore(view: View, query: Query) -> Data:
    listing = view.recovery.get_listing() if view.recovery else SourceListing()
    text = query.get("q", "").strip().lower()
    existing = {each.key for each in view.kubernetes.claims}
    absent = "unknown" if "claims" in view.kubernetes.unknown else "deleted"
    rows = [
        {"name": name, "state": "exists" if name in existing else absent, "newest": found[0], "sources": len(found)}
        for name, found in sorted(listing.group_by_claim().items(), key=lambda item: (item[0] in existing, item[0]))
        if text in name.lower()
    ]
    return {
        "is_enabled": view.recovery is not None,
        "searched_at": listing.time or None,
        "error": listing.error,
        "warnings": listing.warnings[:SOURCE_WARNINGS],
        "claims": _paginate(rows, query),
        "runs": view.recovery.runs if view.recovery else [],
    }


def _databases(view: View, query: Query) -> Data:
    return {"databases": _paginate(view.kubernetes.databases, query)}


def _activity(view: View, query: Query) -> Data:
    entries = [*view.activity, *map(describe_event, filter(concerns_storage, view.kubernetes.events))]
    return {
        # However much has happened since, the problems that have not ended are on the first page.
        "ongoing": _paginate(
            [each for each in view.causes if each.severity != INFO], query, "ongoing", ONGOING_PROBLEMS
        ),
        "entries": _paginate(sorted(entries, key=lambda entry: -entry.time), query),
        "moves": _paginate(view.state.moves, query, "moves"),
    }


PAGES = (
    Page("overview", "Overview", _overview),
    Page("claims", "PVCs", _claims),
    Page("claim", "PVC", _claim, parent="claims"),
    Page("nodes", "Nodes and disks", _nodes, needs_cluster=True),
    Page("impact", "Impact", _impact, needs_cluster=True, parent="nodes"),
    Page("filesystems", "File systems", _filesystems, needs_cluster=True),
    Page("protection", "Protection", _protection),
    Page("restore", "Restore", _restore, needs_cluster=True, parent="protection"),
    Page("databases", "Databases", _databases),
    Page("activity", "Activity", _activity),
)
