"""Test `kubectl curve restore` with Helm, the real sidecars and real storage daemons."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from curve_kubectl import restore
from testkit.installation.workload import claim, volume_snapshot
from tests.integration.csi.installation import LocalInstallation, installed
from tests.support.helm_release import ClaimRelease

pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalInstallation]:
    with installed(tmp_path_factory.mktemp("site"), tmp_path_factory.mktemp("bucket"), disks=1) as made:
        yield made


def test_helm_manages_a_claim_that_is_restored_from_its_backup(site: LocalInstallation, tmp_path: Path) -> None:
    release = ClaimRelease(site.plane, tmp_path, "default", data=claim("data", "500Mi")["spec"])
    release.install()
    site.write("data", "first")
    site.plane.apply(volume_snapshot("backup", "data", volumeSnapshotClassName="curve-backup"))
    site.content_of("backup")
    release.uninstall()
    site.kubectl("wait", "pvc/data", "--for=delete")
    assert site.restore(restore.Request("default")) == {"data": "restored"}
    assert site.read("data") == "first"
    release.assert_manages_its_claims()
