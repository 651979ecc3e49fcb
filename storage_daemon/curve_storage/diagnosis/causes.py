"""Fold the findings that have one cause into one, and rank the results.

The catalog says which kinds of findings each kind `explains`. A finding becomes an effect of another only if they are
also about the same place or the same claims, so two independent faults remain two findings.

A finding's `code` is its kind, its `places` are paths such as "node/a/mds" that say where the fault is, and its
`claims` are the PVCs that it affects. An *incident* is a root cause with everything that it explains, directly or
through one of its effects. Findings are visited with causes before their effects, and each one is handled in the first
way that fits:

1. It joins an incident that explains it.
2. If it is about a single claim (its scope is CLAIM), it stays a finding of its own.
3. It becomes the root cause of an incident, together with all other unexplained findings of its kind.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache
from graphlib import TopologicalSorter
from typing import Final

from msgspec.structs import replace

from curve_storage.diagnosis.catalog import entries, format_summary, rank
from curve_storage.diagnosis.report import CLAIM, INFO, SEVERITIES, Finding

_MAX_EVIDENCE: Final = 3


def name_only_claims(causes: Iterable[Finding], other_volumes: Collection[str]) -> list[Finding]:
    """Remove `other_volumes`, which are not PVCs, from the `claims` of each finding about the cluster.

    A finding's `claims` at first also list such volumes, for example object stores. Call this after `fold`, which
    compares the complete lists.
    """
    return [
        each if each.scope == CLAIM else replace(each, claims=[n for n in each.claims if n not in other_volumes])
        for each in causes
    ]


def fold(findings: Iterable[Finding]) -> list[Finding]:
    """Group findings by root cause, and return one for each cause, with those that it explains as its `effects`.

    The most important comes first. Findings of the same kind are combined, so those that a tenant may not see must be
    removed beforehand.
    """
    # The incidents are keyed by the code of their root cause.
    incidents: dict[str, _Incident] = {}
    single: list[Finding] = []
    for finding in sorted(findings, key=lambda each: _causal_order()[each.code]):
        if incident := next((each for each in incidents.values() if each.explains(finding)), None):
            incident.add(finding)
        elif finding.scope == CLAIM:
            single.append(finding)
        else:
            incidents.setdefault(finding.code, _Incident()).add(finding)
    # These sorts decide only the ties in `prioritize`. Stuck claims come first. The catalog follows the life of a claim
    # from provisioning to use, so the reverse of its order (`rank`) puts a claim in use before one that was never
    # bound.
    single.sort(key=lambda each: (entries()[each.code].effect != "stuck", -rank(each)))
    return prioritize([*sorted((each.summarize() for each in incidents.values()), key=rank), *single])


def prioritize(findings: Iterable[Finding], headline: Finding | None = None) -> list[Finding]:
    """Sort findings by importance: a node that is down, the cluster's other problems, and then those of single PVCs.

    Each group is ordered by severity, and then by the number of affected PVCs. Informational findings come last.

    A caller that repeats the diagnosis passes the previous `headline`. While that lasts, it stays ahead of those that
    merely affect more PVCs, whose number changes from one moment to the next.
    """
    leading = {code for code, entry in entries().items() if entry.leads}

    def is_headline(finding: Finding) -> bool:
        if headline is None or finding.code != headline.code:
            return False
        return finding.scope != CLAIM or finding.subject == headline.subject

    return sorted(
        findings,
        key=lambda each: (
            each.severity == INFO,
            each.scope == CLAIM,
            each.code not in leading,
            SEVERITIES.index(each.severity),
            not is_headline(each),
            -len(each.claims),
        ),
    )


def flatten(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield each root cause, followed by the findings that were grouped under it as its effects."""
    for finding in findings:
        yield finding
        yield from finding.effects


@cache
def _causal_order() -> dict[str, int]:
    """Return a position for each code, at which it follows every code that explains it."""
    causes = {code: [name for name, entry in entries().items() if code in entry.explains] for code in entries()}
    return {code: position for position, code in enumerate(TopologicalSorter(causes).static_order())}


class _Group:
    """Findings of one kind, and the places and claims that they cover together."""

    def __init__(self) -> None:
        self.findings: list[Finding] = []
        self.places: set[str] = set()
        self.claims: set[str] = set()

    def covers(self, finding: Finding) -> bool:
        """Return whether a finding lies within this group's places or, if either has none, within its claims."""
        if finding.places and self.places:
            return all(any(_overlap(place, own) for own in self.places) for place in finding.places)
        # A kind that has no effect on the I/O of claims does not list them. There is then nothing to compare, and the
        # catalog's statement that it explains the finding is enough.
        return entries()[self.findings[0].code].effect == "none" or self.claims.issuperset(finding.claims)

    def combine(self) -> Finding:
        """Return one finding that has the names, evidence, claims and places of all."""
        first = self.findings[0]
        names = list(dict.fromkeys(name for each in self.findings for name in each.names))
        evidence = list(dict.fromkeys(each.evidence for each in self.findings if each.evidence))
        if omitted := evidence[_MAX_EVIDENCE:]:
            evidence[_MAX_EVIDENCE:] = [f"and {len(omitted)} more"]
        return replace(
            first,
            severity=_worst(self.findings),
            summary=format_summary(first.code, names),
            evidence="; ".join(evidence),
            claims=sorted(self.claims),
            names=names,
            places=sorted(self.places),
        )


class _Incident:
    """A cause and its effects, grouped by their kind. The first group is the cause."""

    def __init__(self) -> None:
        self._groups: dict[str, _Group] = {}

    def add(self, finding: Finding) -> None:
        group = self._groups.setdefault(finding.code, _Group())
        group.findings.append(finding)
        group.places.update(finding.places)
        group.claims.update(finding.claims)

    def explains(self, finding: Finding) -> bool:
        groups = self._groups.items()
        return any(finding.code in entries()[code].explains and group.covers(finding) for code, group in groups)

    def summarize(self) -> Finding:
        found = [group.combine() for group in self._groups.values()]
        claims = sorted({name for each in found for name in each.claims})
        effects = prioritize(sorted(found[1:], key=rank))
        return replace(found[0], severity=_worst(found), claims=claims, effects=effects)


def _overlap(place: str, other: str) -> bool:
    """Return whether one place contains the other, as "node/a" contains "node/a/mds"."""
    return f"{place}/".startswith(f"{other}/") or f"{other}/".startswith(f"{place}/")


def _worst(findings: Sequence[Finding]) -> str:
    return min((each.severity for each in findings), key=SEVERITIES.index)
