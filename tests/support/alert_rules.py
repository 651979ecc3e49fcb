"""Read the shipped alert rules, and speed them up for tests."""

import re
from typing import Any

import yaml

from tests.support.chart_objects import CHART

MONITORING = CHART / "monitoring"
RULES_FILE = MONITORING / "alerts.yaml"
RULES = {rule["alert"]: rule for rule in yaml.load(RULES_FILE.read_text(), yaml.CSafeLoader)["groups"][0]["rules"]}
_UNIT_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}
_DURATION = re.compile(r"\b(\d+)(ms|[smhd])\b")
_AGE = re.compile(r"\b\d+ \* (?:60|3600|86400)\b")


def seconds(duration: str) -> float:
    """Convert a duration with one unit, such as "5m"."""
    number, unit = _DURATION.fullmatch(duration).groups()
    return int(number) * _UNIT_SECONDS[unit]


def sped_up(rule: dict[str, Any], speed: float) -> dict[str, Any]:
    """Divide a rule's waiting time, ranges, offsets and ages by `speed`. Latency thresholds do not change."""

    def divide(text: str) -> str:
        text = _AGE.sub(rf"(\g<0> / {speed})", text)
        return _DURATION.sub(lambda found: f"{round(1000 * seconds(found[0]) / speed)}ms", text)

    return {**rule, "expr": divide(rule["expr"]), "for": divide(rule["for"])}
