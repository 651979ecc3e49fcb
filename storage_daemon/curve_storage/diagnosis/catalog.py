"""The kinds of findings, which are listed in `catalog.yaml`, and what a tenant may see of them."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from functools import cache
from importlib.resources import files
from typing import Literal

import msgspec
from msgspec.structs import replace

from curve_storage.diagnosis.report import WARNING, Finding

_LINK = re.compile(r"\[(.+?)\]\(.+?\)")


class Entry(msgspec.Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """A kind of finding.

    Attributes:
        detail: What the documentation adds to the summary. `docs/generate.py` fills in its `{placeholders}`.
        remedy: What to do. It may contain Markdown links, which only the documentation shows.
        thresholds: The limits at which both the diagnosis and the alert rules report it.
        runbook: A page of the documentation, or the name of the alert whose runbook applies.
        effect: What it does to the affected claims. A "symptom" shows that a claim is stuck, but not why. "may_block"
            explains a symptom, and otherwise only degrades a claim.
        link: The link of an explanation's chain that it concerns.
        own: Whether the evidence is only about the affected claim, so that its tenant may see it.
    """

    summary: str
    detail: str = ""
    remedy: str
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


def rank(finding: Finding) -> int:
    """Return the position of a finding's kind in the catalog."""
    return list(entries()).index(finding.code)


def make_finding(code: str, subject: str, evidence: str, claims: Iterable[str] = ()) -> Finding:
    """Return a finding with the catalog's texts for `code`."""
    entry = entries()[code]
    return Finding(
        code=code,
        severity=entry.severity,
        subject=subject,
        summary=entry.summary,
        evidence=evidence,
        remedy=remedy(code),
        runbook=entry.runbook if "/" in entry.runbook else f"troubleshooting/runbooks.md#{entry.runbook.lower()}",
        claims=sorted(set(claims)),
    )


def claim_finding(code: str, claim: str, evidence: str) -> Finding:
    """Return a finding about a single claim."""
    return make_finding(code, f"claim/{claim}", evidence, [claim])


def restrict(findings: Iterable[Finding], claims: Collection[str]) -> list[Finding]:
    """Return the findings that affect `claims`, for a tenant who may see nothing else.

    Text is never searched for names. Unless the catalog marks the evidence as the claim's own, only fixed texts remain.
    """
    visible = (replace(each, claims=[name for name in each.claims if name in claims]) for each in findings)
    return merge(
        each if entries()[each.code].own else replace(each, subject="cluster", evidence="")
        for each in visible
        if each.claims
    )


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
        )
        for group in groups.values()
    ]
