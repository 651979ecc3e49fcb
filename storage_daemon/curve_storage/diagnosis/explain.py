"""Explain why one claim (PVC) is stuck or slow, by ranking the findings that affect it.

The result has a verdict, the findings that cause it, and the *chain*: the components (*links*) that the claim needs.
It also has the *layers*, which divide the claim's mean latency into the seconds spent in each place.

The catalog of findings (`entries`) states for each kind the link that it concerns, and its possible *effect* on a
claim. Each finding gets a *verdict* from its effect, and the worst of these is the claim's verdict.

    Effect in the catalog  Meaning                                       Verdict
    stuck                  The claim cannot be used.                     stuck
    symptom                It is visibly stuck, for an unstated reason.  stuck
    may_block              The finding blocks only some claims.          stuck if there is a symptom, else degraded
    slow                   The finding can delay its requests.           slow if the latency is high, else degraded
    degraded               It works, but depends on something impaired.  degraded
    none                   The finding is left out.
"""

from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from curve_storage.diagnosis.catalog import entries, merge, rank, restrict
from curve_storage.diagnosis.causes import flatten, fold
from curve_storage.diagnosis.chain import LINK_ORDER, list_links
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.latency import NOTICEABLE_SECONDS, divide_latency, find_slowdowns
from curve_storage.diagnosis.model import ClusterState, Volume
from curve_storage.diagnosis.protection import find_listing_gap
from curve_storage.diagnosis.rates import measure
from curve_storage.diagnosis.report import Explanation, Finding, Link, Rates
from curve_storage.errors import NotFound, Unavailable

_VERDICTS: Final = ("stuck", "slow", "degraded")
"""The verdicts, worst first."""


def explain(
    state: ClusterState,
    name: str,
    before: ClusterState | None = None,
    *,
    namespaces: Collection[str] | None = None,
    rates: Rates | None = None,
) -> Explanation:
    """Return whether and why a PVC is stuck or slow. `name` is NAMESPACE/CLAIM or the path of a volume.

    `before` is the state of a few seconds earlier. With `namespaces`, the result has only what their tenant may see. A
    caller that has already measured the `rates` between the two states can pass them.

    Raises:
        NotFound: There is no such claim, or it belongs to another tenant.
        Unavailable: The claim was not found, but the list of claims is incomplete.
    """
    volume = _find_volume(state, name, namespaces)
    # Without an earlier state, comparing the state with itself yields no rates, and therefore no latency.
    rates = rates or measure(before or state, state)
    layers = divide_latency(state, before or state, volume, rates)
    found = [*derive_findings(state, before), *find_slowdowns(state, volume, rates, layers)]
    findings = _select_for_claim(found, volume.name)
    verdicts = _judge({each.code for each in findings}, latency=sum(layers.values()))
    findings = _sort_by_severity(findings, verdicts)
    links = _build_links(state, volume, findings, verdicts)
    return Explanation(
        claim=volume.name,
        verdict=_overall_verdict(verdicts.values(), links.values()),
        causes=_as_root_causes(findings, volume.name, for_tenant=namespaces is not None),
        chain=[links[each] for each in LINK_ORDER if each in links],
        load=rates.claims.get(volume.name),
        layers=layers,
    )


def _select_for_claim(findings: list[Finding], claim: str) -> list[Finding]:
    """Return the findings that affect a claim, with those of the same code and subject combined into one."""
    relevant = (each for each in findings if claim in each.claims and entries()[each.code].effect != "none")
    return merge(replace(each, claims=[claim]) for each in relevant)


def _sort_by_severity(findings: list[Finding], verdicts: dict[str, str]) -> list[Finding]:
    """Sort findings by their verdict, and then in the catalog's order."""
    # A high latency comes last, because it is only an observation, which any other finding may explain.
    return sorted(
        findings, key=lambda each: (each.code == "high_latency", _VERDICTS.index(verdicts[each.code]), rank(each))
    )


def _build_links(
    state: ClusterState, volume: Volume, findings: list[Finding], verdicts: dict[str, str]
) -> dict[str, Link]:
    """Return the claim's links by name. Each shows the first of the `findings` that concerns it, if there is one."""
    links = {link.name: link for link in list_links(state, volume)}
    for finding in reversed(findings):
        entry = entries()[finding.code]
        if entry.link:
            health = "broken" if verdicts[finding.code] == "stuck" else "degraded"
            # A tenant may see the chain, so it has the catalog's summary, which names nothing.
            links[entry.link] = Link(entry.link, health, entry.summary)
    return links


def _overall_verdict(verdicts: Collection[str], links: Collection[Link]) -> str:
    if verdicts:
        return min(verdicts, key=_VERDICTS.index)
    return "unknown" if any(link.state == "unknown" for link in links) else "healthy"


def _as_root_causes(findings: list[Finding], claim: str, *, for_tenant: bool) -> list[Finding]:
    """Turn a sorted list of findings into trees: each root cause, with the findings that it explains nested in it.

    A tree ranks as high as the most important finding in it.
    """
    positions = {finding.code: position for position, finding in enumerate(findings)}
    if for_tenant:
        # This removes the details that are not about the claim, such as the names of disks.
        findings = restrict(findings, [claim])
    return sorted(fold(findings), key=lambda root: min(positions[each.code] for each in flatten([root])))


def _find_volume(state: ClusterState, name: str, namespaces: Collection[str] | None) -> Volume:
    visible = [volume for volume in state.volumes if namespaces is None or volume.belongs_to(namespaces)]
    # The name of a claim takes precedence over the equal path of another volume.
    by_name = {volume.path: volume for volume in visible if volume.path} | {volume.name: volume for volume in visible}
    # The path of a whole file system ends with a slash.
    if volume := by_name.get(name) or by_name.get(f"{name}/"):
        return volume
    # A tenant always gets NotFound, because the reason for an incomplete list is not for tenants to see.
    gap = find_listing_gap(state)
    if gap and namespaces is None:
        raise Unavailable(f"cannot find out whether {name} exists: {gap}")
    raise NotFound(f"this cluster has no PVC or volume {name}", todo="Check the name")


def _judge(codes: set[str], latency: float) -> dict[str, str]:
    """Return what each kind of finding does to a claim, given the others and the claim's mean latency."""
    has_symptom = any(entries()[code].effect == "symptom" for code in codes)
    verdicts = {
        "stuck": "stuck",
        "symptom": "stuck",
        "may_block": "stuck" if has_symptom else "degraded",
        # A quorum often hides one slow disk completely, so the latency must confirm the finding. "throttled" needs no
        # confirmation, because it is itself derived from the time for which this claim's requests wait.
        "slow": "slow" if latency >= NOTICEABLE_SECONDS or "throttled" in codes else "degraded",
        "degraded": "degraded",
    }
    result = {code: verdicts[entries()[code].effect] for code in codes}
    # A volume is reported as stalled whenever requests wait for long enough. If a measured latency shows that they do
    # complete, and another finding explains the delay, the claim is not stuck.
    if "volume_stalled" in codes and latency and not codes.isdisjoint(("throttled", "disk_slow", "noisy_neighbor")):
        result["volume_stalled"] = "degraded"
    return result
