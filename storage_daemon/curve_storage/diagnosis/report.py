"""The results of a diagnosis. Claims are identified by `Volume.name`, and durations are in seconds."""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct, field

CRITICAL: Final = "critical"
WARNING: Final = "warning"
INFO: Final = "info"
SEVERITIES: Final = (CRITICAL, WARNING, INFO)
CLUSTER: Final = "cluster"
CLAIM: Final = "claim"
_MAX_LISTED: Final = 8


class Finding(Struct, kw_only=True):
    """A problem of the cluster or of some claims.

    Attributes:
        subject: What it is about, such as "disk/3". With `code`, it identifies the finding over time.
        scope: "claim" for a problem of a single claim, which is usually for its owner to resolve, or "cluster".
        summary: One sentence that says what is wrong.
        evidence: What was observed.
        runbook: A page and section, relative to the root of the documentation.
        names: The nodes, disks, pools or claims that the summary names.
        places: Where the fault is, as paths such as "node/NAME/COMPONENT" or "pool/NAME".
        effects: The findings that this one explains. Its `severity` and `claims` include theirs.
    """

    code: str
    severity: str
    subject: str
    scope: str = CLUSTER
    summary: str
    evidence: str
    remedy: str
    runbook: str
    claims: list[str] = []
    names: list[str] = []
    places: list[str] = []
    effects: list[Finding] = []


class Load(Struct, kw_only=True, gc=False):
    """The I/O load of a PVC, disk, node or mount, measured between two states of the cluster.

    Rates are per second, and None means that nothing was measured.

    Attributes:
        iops: All operations, including those that are neither reads nor writes.
        queue_depth: The average number of requests in progress.
        throttled: How many of those are waiting for an I/O limit.
        operations: The rate of each type of operation.
        syncs: For a disk, the rate of syncs of its write-ahead log. `sync_latency` is their mean duration.
        cache_hit_ratio: For a mount, the fraction of reads that did not need the object store.
    """

    iops: float = 0.0
    read_iops: float = 0.0
    write_iops: float = 0.0
    read_bytes: float = 0.0
    write_bytes: float = 0.0
    errors: float = 0.0
    queue_depth: float = 0.0
    throttled: float = 0.0
    latency: float | None = None
    p50: float | None = None
    p99: float | None = None
    operations: dict[str, float] = {}
    syncs: float = 0.0
    sync_latency: float | None = None
    cache_hit_ratio: float | None = None


class Rates(Struct, kw_only=True):
    """The load of a cluster. Whatever was not measured in both states is absent.

    Attributes:
        total: The sum of all attached block volumes and all mounts.
        nodes: The same for each node.
        mounts: By FILESYSTEM@NODE.
    """

    seconds: float = 0.0
    total: Load = field(default_factory=Load)
    claims: dict[str, Load] = {}
    disks: dict[int, Load] = {}
    nodes: dict[str, Load] = {}
    mounts: dict[str, Load] = {}


class Link(Struct):
    """One component on which a PVC depends, such as its driver, attachment or disks, and that component's health.

    `state` is "ok", "degraded", "broken" or "unknown".
    """

    name: str
    state: str
    detail: str = ""


class Explanation(Struct, kw_only=True):
    """Why a claim is stuck or slow.

    Attributes:
        verdict: "stuck", "slow", "degraded", "healthy", or "unknown" if no cause was found but facts are missing.
        causes: The most likely cause comes first. Each has its symptoms as `effects`.
        chain: What the claim needs, in the order in which it needs it.
        layers: The mean latency of a request, divided by where it is spent.
    """

    claim: str
    verdict: str
    causes: list[Finding] = []
    chain: list[Link] = []
    load: Load | None = None
    layers: dict[str, float] = {}


class Impact(Struct, kw_only=True):
    """What the loss or the drain of a node or disk would do.

    Attributes:
        stopped: The claims whose data would have no quorum after the loss. A drain stops none.
        degraded: The other claims that would lose a replica.
        attached: The claims that are in use on the node, whose pods would have to move.
        other_stopped: The volumes that would have no quorum either, but are no PVCs.
        bytes_to_copy: An estimate of the data that a rebuild or a drain copies, or None if it is unknown.
        obstacle: Why the data does not fit on the other disks, or "" if it does.
    """

    target: str
    disks: list[int]
    stopped: list[str]
    degraded: list[str]
    attached: list[str]
    other_stopped: list[str] = []
    bytes_to_copy: int | None
    fits: bool
    obstacle: str = ""


def format_latency(seconds: float | None) -> str:
    """Format a duration in milliseconds or seconds, and None as a dash."""
    if seconds is None:
        return "-"
    return f"{seconds:.1f} s" if seconds >= 1 else f"{1000 * seconds:.1f} ms"


def format_names(names: Sequence[str]) -> str:
    """Join the first few names with commas, and say how many were omitted."""
    omitted = len(names) - _MAX_LISTED
    return ", ".join(names[:_MAX_LISTED]) + (f" and {omitted} more" if omitted > 0 else "")
