"""Both CSI drivers pass Kubernetes' own external storage tests."""

from pathlib import Path

import pytest

from e2e.external import suite
from testkit.installation.install import Installation
from testkit.testcluster.cluster import KubeCluster

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(3500)]

_PROVISIONING = r"\] (provisioning|snapshottable|volume-expand|volumegroupsnapshot\S*) "
_MOUNTS = r"\] (subPath|fsgroupchangepolicy|volumes|volumeIO|volumeMode) "
GROUPS = {
    "provisioning": [f"--focus={_PROVISIONING}"],
    "mounts": [f"--focus={_MOUNTS}"],
    # The packages that the suite imports also register specs that have nothing to do with storage.
    "others": ["--focus=External Storage", f"--skip={_PROVISIONING}", f"--skip={_MOUNTS}"],
}
EXPECTED_SPECS = {
    "block": {"provisioning": 33, "mounts": 35, "others": 63},
    "files": {"provisioning": 18, "mounts": 23, "others": 20},
}
"""The suite silently ignores a misspelled capability and skips its specs, so the specs that pass are counted."""


@pytest.fixture(scope="module")
def prepared(box: KubeCluster, installation: Installation) -> KubeCluster:
    suite.prepare(box)
    return box


@pytest.mark.parametrize("group", GROUPS)
@pytest.mark.parametrize("driver", EXPECTED_SPECS)
def test_driver_passes(prepared: KubeCluster, driver: str, group: str, tmp_path: Path) -> None:
    results = suite.run_specs(prepared, driver, GROUPS[group], tmp_path)
    assert not results.failures, "\n\n".join(results.failures)
    assert len(results.passed) >= EXPECTED_SPECS[driver][group], "\n".join(results.passed)
