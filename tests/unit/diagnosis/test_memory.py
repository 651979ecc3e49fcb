"""Tests for the finding about a volume host's memory request."""

import pytest

from curve_storage.diagnosis.findings import derive_findings
from curve_storage.units import MiB
from tests.unit.diagnosis.states import cluster


@pytest.mark.parametrize(("requested", "is_low"), [(320, True), (400, False), (None, False)])
def test_volume_host_that_uses_more_than_it_requests_is_reported(requested: int | None, is_low: bool) -> None:
    text = f"curve_volumehost_memory_bytes {400 * MiB}\n"
    if requested:
        text += f"curve_volumehost_memory_request_bytes {requested * MiB}\n"
    found = [each for each in derive_findings(cluster(extra=text), None) if each.code == "memory_request_low"]
    assert len(found) == is_low
    assert all("uses 400 MiB, and requests 320 MiB" in str(each) for each in found)
