"""Test that the test cluster runs the versions that the charts install or accept."""

import pytest
import yaml

from curve_operator.components import etcd
from testkit.testcluster.images import conda, gobuild
from testkit.testcluster.paths import REPOSITORY


def test_etcd_has_the_version_of_the_default_image() -> None:
    version = gobuild.version_of(gobuild.PROGRAMS["etcd-server"])
    assert etcd.DEFAULT_IMAGE.endswith(f":{version}")
    assert f"/etcd:{version}" in (REPOSITORY / "charts/curve/templates/cluster/_helpers.tpl").read_text()


@pytest.mark.parametrize("chart", ["curve", "curve-mariadb", "curve-postgres"])
def test_oldest_kubernetes_is_the_oldest_that_a_chart_accepts(chart: str) -> None:
    (release,) = {package.version.rpartition(".")[0] for package in conda.OLDEST_KUBERNETES}
    assert (
        yaml.safe_load((REPOSITORY / "charts" / chart / "Chart.yaml").read_text())["kubeVersion"] == f">={release}.0-0"
    )
