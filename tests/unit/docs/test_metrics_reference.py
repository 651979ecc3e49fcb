"""Every metric follows the Prometheus naming conventions, and is listed in the generated reference."""

import re
from typing import Any

import pytest

from curve_storage.telemetry import claims
from tests.formats import public_names
from tests.unit.docs.test_commands_and_yaml import generator


@pytest.fixture(scope="module")
def declared() -> list[Any]:
    return list(generator().find_metrics())


def test_reference_lists_every_public_metric_once(declared: list[Any]) -> None:
    public = re.findall(r"(?m)^metric (\w+?)(?:_total)?$", "\n".join(public_names.collect()))
    assert sorted(each.name.removesuffix("_total") for each in declared) == sorted(public)


def test_names_follow_conventions(declared: list[Any]) -> None:
    for name, kind, labels, text, _ in declared:
        base = name.removesuffix("_total") if kind == "counter" else name
        assert re.fullmatch(r"curve(_[a-z0-9]+)+", name)
        assert not {"total", "count", "sum", "bucket", "created", "percent", "ms", "minutes"} & set(base.split("_"))
        assert not re.search(r"_(bytes|seconds|ratio)_", base), "the unit must come last"
        assert kind != "histogram" or name.endswith("_seconds")
        assert not text.startswith("When ") or name.endswith("_timestamp_seconds")
        assert not {"op", "job", "instance", "pod", "component"} & set(labels), name


def test_volume_and_claim_metrics_name_the_claim(declared: list[Any]) -> None:
    found = [each for each in declared if each.name.startswith(("curve_volume_", "curve_fs_claim_", "curve_backup"))]
    assert len(found) > 20
    assert not [each.name for each in found if not set(claims.METRIC_LABELS) <= set(each.labels)]
