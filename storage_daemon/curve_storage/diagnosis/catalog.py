"""The kinds of findings, which are listed in `catalog.yaml`, and what a tenant may see of them.

A finding's `code` names its kind, and its `subject` the object that it is about, such as "disk/3". The catalog has the
fixed texts of each kind, and the rule that reports a finding adds the `evidence` and the affected PVCs (`claims`).
A *tenant* is a user who may see only the PVCs of some namespaces.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from functools import cache
from importlib.resources import files
from typing import Literal

import msgspec
from msgspec.structs import replace

from curve_storage.diagnosis.report import CLUSTER, WARNING, Finding
from curve_storage.untrusted import shell_word

_LINK = re.compile(r"\[(.+?)\]\(.+?\)")
_MAX_NAMED = 3


class Entry(msgspec.Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """A kind of finding.

    Attributes:
        headline: The summary with a `{}` for the name of one object, and optionally its form for several.
        scope: "claim" for a problem of a single PVC, which is usually for its owner to resolve, or "cluster".
        explains: The kinds of findings that it can cause.
        leads: Whether it is listed first, because it also causes transient findings that cannot be traced to it.
        detail: What the documentation adds to the summary. `docs/generate.py` fills in its `{placeholders}`.
        remedy: What to do. It may contain Markdown links, which only the documentation shows.
        remedy_without_kubernetes: What to do outside Kubernetes, if that differs.
        thresholds: The limits at which both the diagnosis and the alert rules report it.
        runbook: A page of the documentation, or the name of the alert whose runbook applies.
        effect: What it does to the affected claims. A "symptom" shows that a claim is stuck, but not why. "may_block"
            explains a symptom, and otherwise only degrades a claim.
        link: The component that it concerns among those that a PVC needs, such as "attachment" (see `explain`).
        own: Whether the evidence is only about the affected claim, so that its tenant may see it.
    """

    summary: str
    headline: list[str] = []
    scope: Literal["cluster", "claim"] = CLUSTER
    explains: list[str] = []
    leads: bool = False
    detail: str = ""
    remedy: str
    remedy_without_kubernetes: str = ""
    thresholds: dict[str, int] = {}
    runbook: str
    severity: Literal["critical", "warning", "info"] = WARNING
    effect: Literal["stuck", "may_block", "symptom", "slow", "degraded", "none"] = "none"
    link: str = ""
    own: bool = False


@cache
def entries() -> dict[str, Entry]:
    """Return the kinds of findings by code, with root causes before their symptoms."""
    text = files("curve_storage.diagnosis").joinpath("catalog.yaml").read_bytes()
    return msgspec.yaml.decode(text, type=dict[str, Entry])


def threshold(code: str, name: str) -> int:
    """Return one of the thresholds of a kind of finding."""
    return entries()[code].thresholds[name]


def remedy(code: str) -> str:
    """Return the remedy for a kind of finding, as plain text."""
    return _LINK.sub(r"\1", entries()[code].remedy)


def remedy_for_erased_disks(disks: Iterable[int]) -> str:
    """Return the remedy of `disk_erased` with one command for all these disks, whose preview shows the whole loss."""
    command = " ".join(["curve rescue", *map(shell_word, sorted(set(disks)))])
    return remedy("disk_erased").replace("`curve rescue`", f"`{command}`")


def rank(finding: Finding) -> int:
    """Return the position of a finding's kind in the catalog."""
    return list(entries()).index(finding.code)


def format_summary(code: str, names: Sequence[str]) -> str:
    """Return the summary of a kind of finding, with the names of its objects if the catalog has a place for them."""
    entry = entries()[code]
    if len(names) == 1 and entry.headline:
        return entry.headline[0].format(names[0])
    if len(names) > 1 and len(entry.headline) > 1:
        omitted = len(names) - _MAX_NAMED
        *first, last = [*names[:_MAX_NAMED], f"{omitted} more"] if omitted > 0 else names
        return entry.headline[1].format(f"{', '.join(first)} and {last}")
    return entry.summary


def make_finding(
    code: str, subject: str, evidence: str, claims: Iterable[str] = (), *, name: str = "", places: Iterable[str] = ()
) -> Finding:
    """Return a finding with the catalog's texts for `code`. `name` is the object that its summary may name."""
    entry = entries()[code]
    names = [name] if name else []
    return Finding(
        code=code,
        severity=entry.severity,
        subject=subject,
        scope=entry.scope,
        summary=format_summary(code, names),
        evidence=evidence,
        remedy=remedy(code),
        runbook=entry.runbook if "/" in entry.runbook else f"troubleshooting/runbooks.md#{entry.runbook.lower()}",
        claims=sorted(set(claims)),
        names=names,
        places=list(places),
    )


def claim_finding(code: str, claim: str, evidence: str) -> Finding:
    """Return a finding about a single claim."""
    return make_finding(code, f"claim/{claim}", evidence, [claim], name=claim)


def restrict(findings: Iterable[Finding], claims: Collection[str]) -> list[Finding]:
    """Return the findings that affect the PVCs in `claims`, without details that their tenant may not see.

    Unless the catalog says that a finding's evidence is only about the affected PVC, the finding keeps only the
    catalog's fixed texts. This is safer than searching the text for names. Call this before `causes.fold` groups the
    findings.
    """
    visible = (replace(each, claims=[name for name in each.claims if name in claims]) for each in findings)
    return merge(each if entries()[each.code].own else _anonymize(each) for each in visible if each.claims)


def _anonymize(finding: Finding) -> Finding:
    return replace(make_finding(finding.code, "cluster", "", finding.claims), severity=finding.severity)


def merge(findings: Iterable[Finding]) -> list[Finding]:
    """Combine the findings that have the same code and subject, keeping their order."""
    groups: dict[tuple[str, str], list[Finding]] = {}
    for finding in findings:
        groups.setdefault((finding.code, finding.subject), []).append(finding)
    return [
        replace(
            group[0],
            evidence="; ".join(dict.fromkeys(each.evidence for each in group)),
            claims=sorted({name for each in group for name in each.claims}),
            places=sorted({place for each in group for place in each.places}),
        )
        for group in groups.values()
    ]
