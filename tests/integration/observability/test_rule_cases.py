"""Run `promtool` on the alert rules, with their real durations and the cases in rule_cases.yaml."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.integration.observability.prometheus import promtool
from tests.support.alert_rules import RULES, RULES_FILE

CASES = yaml.safe_load(Path(__file__).with_name("rule_cases.yaml").read_text())


def promtool_test(case: dict[str, int | str], *, fires: bool) -> dict[str, Any]:
    series = [{"series": name, "values": f"{v}x240" if isinstance(v, int) else v} for name, v in case.items()]
    check = {
        "expr": 'max(max_over_time(ALERTS{alertstate="firing"}[4h]))',
        "eval_time": "4h",
        "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
    }
    return {"name": str(case), "interval": "1m", "input_series": series, "promql_expr_test": [check]}


def test_rule_file_is_valid() -> None:
    promtool("check", "rules", RULES_FILE)


@pytest.mark.parametrize("alert", RULES)
def test_alert_fires_only_in_its_firing_cases(alert: str, tmp_path: Path) -> None:
    tests = [promtool_test(case, fires=kind == "firing") for kind in ("firing", "quiet") for case in CASES[alert][kind]]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "curve", "rules": [RULES[alert]]}]}))
    (tmp_path / "tests.json").write_text(json.dumps({"rule_files": ["rules.json"], "tests": tests}))
    promtool("test", "rules", tmp_path / "tests.json")
