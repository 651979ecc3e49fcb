"""Test that `preflight` and `doctor` notice a LimitRange that would limit the data path."""

from types import SimpleNamespace
from typing import Any

import pytest

from curve_kubectl import preflight
from curve_operator import inventory
from curve_storage.diagnosis.assemble import assemble
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.model import ClusterState, Status
from curve_storage.errors import PermissionDenied
from tests.support.kube_objects import decoded


@pytest.mark.parametrize(
    ("namespace", "limit", "expected"),
    [
        ("curve", {"type": "Container", "default": {"memory": "512Mi", "cpu": "500m"}}, "cpu 500m and memory 512Mi"),
        ("curve", {"type": "Container", "default": {"cpu": "1"}, "max": {"cpu": "2"}}, "cpu 1"),
        ("curve", {"type": "Pod", "max": {"memory": "1Gi"}}, "memory 1Gi"),
        ("curve", {"type": "Container", "defaultRequest": {"cpu": "10m"}}, ""),
        ("curve", {"type": "PersistentVolumeClaim", "max": {"storage": "1Ti"}}, ""),
        ("shop", {"type": "Container", "default": {"memory": "512Mi"}}, ""),
    ],
)
def test_limits_on_cpu_and_memory_in_curves_namespace_are_reported(
    namespace: str, limit: dict[str, Any], expected: str
) -> None:
    metadata = {"namespace": namespace, "name": "defaults"}
    objects = decoded([{"kind": "LimitRange", "metadata": metadata, "spec": {"limits": [limit]}}])
    state = assemble(ClusterState(time=1, status=Status()), [], inventory.convert(objects, "curve"))
    evidence = [each.evidence for each in derive_findings(state, None) if each.code == "limit_range"]
    check = preflight.check_limit_ranges(SimpleNamespace(namespace="curve", list=lambda *_: objects))
    if expected:
        assert evidence == [check.detail] == [f"LimitRange defaults limits each pod or container to {expected}"]
        assert check.result == "failed"
    else:
        assert (evidence, check.result) == ([], "passed")


def test_limit_ranges_that_cannot_be_listed_do_not_pass() -> None:
    def refuse(*_: object) -> None:
        raise PermissionDenied("forbidden")

    assert preflight.check_limit_ranges(SimpleNamespace(namespace="curve", list=refuse)).result == "warning"
