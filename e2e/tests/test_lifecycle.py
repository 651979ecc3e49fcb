"""Run a subset of the lifecycle scenarios against the shared installation.

Stalls are printed but not asserted, because the machine may be busy.
"""

from collections.abc import Iterator

import pytest

from e2e.lifecycle import run
from e2e.lifecycle.installation import LifecycleInstallation
from e2e.lifecycle.scenarios import SCENARIOS, Scenario, upgrade_driver
from testkit.installation.install import Installation
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.progress import Progress

pytestmark = [pytest.mark.box, pytest.mark.timeout(1200), pytest.mark.slow]
BY_NAME = {
    event.name: event for event in (*SCENARIOS, Scenario("upgrade-driver", "upgrade the driver", upgrade_driver))
}


@pytest.fixture(scope="module")
def site(box: KubeCluster, installation: Installation) -> Iterator[LifecycleInstallation]:
    made = LifecycleInstallation(box, installation, Progress())
    made.open()
    yield made
    made.close()


def run_scenario(site: LifecycleInstallation, name: str) -> None:
    row = run.run_scenario(site, BY_NAME[name], site.progress)
    print(run.head(site.loads.kinds), run.line(row), sep="\n")


def test_cluster_recovers_from_lost_etcd_member_under_load(site: LifecycleInstallation) -> None:
    run_scenario(site, "lose-member")


@pytest.mark.parametrize(
    "name", ["upgrade-driver", "drain-1", "replace-disk", "lose-node", "restore", "backup", "restore-target"]
)
def test_lifecycle_scenario_completes_under_load(site: LifecycleInstallation, name: str) -> None:
    run_scenario(site, name)


def test_all_acknowledged_writes_are_readable_after_scenarios(site: LifecycleInstallation) -> None:
    site.loads.read_all_again()
    print(run.summary(site))
