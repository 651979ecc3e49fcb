"""The alert rules and Grafana dashboards are complete and current, and the chart installs them."""

import json
import re
from typing import Any

import pytest
import yaml

from scripts import grafana
from testkit.docs.documents import ROOT
from tests.support.alert_rules import MONITORING, RULES, sped_up
from tests.support.chart_objects import rendered

RUNBOOKS = "docs/troubleshooting/runbooks.md"


def rules_in(objects: list[dict[str, Any]]) -> dict[str, Any]:
    (resource,) = [item for item in objects if item["kind"] == "PrometheusRule"]
    return {rule["alert"]: rule for rule in resource["spec"]["groups"][0]["rules"]}


def render_rules(**settings: Any) -> dict[str, Any]:
    values = {"metrics": {"prometheusRule": {"enabled": True, **settings}}}
    return rules_in(rendered("curve", "curve", values))


def test_every_alert_links_to_a_complete_runbook_of_its_severity() -> None:
    page = (ROOT / RUNBOOKS).read_text()
    sections = dict(section.split("\n", 1) for section in page.split("\n### ")[1:])
    assert sections.keys() == RULES.keys()
    for name, rule in RULES.items():
        assert rule["annotations"]["runbook_url"] == f"{RUNBOOKS}#{name.lower()}"
        assert re.findall(r"\*\*(\w+):\*\*", sections[name]) == ["Meaning", "Impact", "Diagnosis", "Remedy"]
        is_warning = page.index(f"### {name}") > page.index("## Warnings")
        assert rule["labels"]["severity"] == ("warning" if is_warning else "critical")


def test_speeding_up_a_rule_divides_every_duration() -> None:
    rule = sped_up({"expr": "rate(a[5m] offset 1h) > 0.1 and b > 26 * 3600", "for": "2m"}, 60)
    assert rule == {"expr": "rate(a[5000ms] offset 60000ms) > 0.1 and b > (26 * 3600 / 60)", "for": "2000ms"}


def test_grafana_dashboards_are_current() -> None:
    assert {path.name: path.read_text() for path in MONITORING.glob("*.json")} == grafana.files(), "run `make grafana`"


def test_example_installs_the_rules_and_dashboards_unchanged() -> None:
    values = yaml.safe_load((ROOT / "examples/monitoring/curve.yaml").read_text())
    objects = rendered("curve", "curve", values)
    assert rules_in(objects) == RULES
    maps = [item["data"] for item in objects if item["metadata"].get("labels", {}).get("grafana_dashboard") == "1"]
    assert len(maps) == len(grafana.BOARDS)
    for ((name, text),) in map(dict.items, maps):
        assert json.loads(text) == json.loads((MONITORING / name).read_text())


def test_alerts_can_be_disabled_and_changed_by_name() -> None:
    change = {"expr": "vector(1)", "for": "1h", "labels": {"team": "storage"}}
    overrides = {"CurveClockSkew": {"enabled": False}, "CurveDiskSlow": {"enabled": True, **change}}
    rules = render_rules(overrides=overrides, runbookUrl="https://example.com/runbooks")
    assert rules.keys() == RULES.keys() - {"CurveClockSkew"}
    assert rules["CurveDiskSlow"].pop("annotations")["runbook_url"] == "https://example.com/runbooks#curvediskslow"
    labels = {"severity": "warning", "team": "storage"}
    assert rules["CurveDiskSlow"] == {"alert": "CurveDiskSlow", **change, "labels": labels}


def test_override_of_an_unknown_alert_is_rejected() -> None:
    with pytest.raises(AssertionError, match="unknown alerts: DiskSlow"):
        render_rules(overrides={"DiskSlow": {"enabled": False}})
