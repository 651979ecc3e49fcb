"""Test the text that `doctor` prints."""

import pytest
from rich.console import Console

from curve_storage.diagnosis.render import render_findings
from curve_storage.diagnosis.report import Finding


def make_finding(code: str, evidence: str, *effects: Finding) -> Finding:
    texts = {"summary": f"Summary of {code}.", "evidence": evidence, "remedy": "", "runbook": ""}
    return Finding(code=code, severity="warning", subject="node/a", effects=list(effects), **texts)


@pytest.mark.parametrize(("cause", "is_shown"), [("node_down", False), ("node_silent", True)])
def test_daemons_of_a_node_that_is_down_get_no_advice_of_their_own(cause: str, is_shown: bool) -> None:
    finding = make_finding(cause, "no heartbeats", make_finding("chunkserver_unstable", "Restart it"))
    console = Console(width=200)
    with console.capture() as printed:
        console.print(render_findings([finding]))
    assert "Summary of chunkserver_unstable" in printed.get()
    assert ("Restart it" in printed.get()) == is_shown
