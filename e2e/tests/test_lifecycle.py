"""Run a subset of the lifecycle scenarios against the shared installation.

Stalls are printed but not asserted, because the machine may be busy.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from e2e.lifecycle import run
from e2e.lifecycle.installation import Site
from e2e.lifecycle.scenarios import EVENTS, Event, upgrade_driver
from e2e.smoke.install import Installation
from e2e.testcluster.cluster import Box
from e2e.testcluster.progress import Progress

pytestmark = [pytest.mark.box, pytest.mark.timeout(1200)]
BY_NAME = {event.name: event for event in (*EVENTS, Event("upgrade-driver", "upgrade the driver", upgrade_driver))}


@pytest.fixture(scope="module")
def site(box: Box, installation: Installation) -> Iterator[Site]:
    made = Site(box, installation, Progress())
    made.open()
    yield made
    made.close()


def live_through(site: Site, name: str) -> None:
    row = run.live_through(site, BY_NAME[name], site.progress)
    print(run.head(site.loads.kinds), run.line(row), sep="\n")


def test_cluster_recovers_from_lost_etcd_member_under_load(site: Site) -> None:
    live_through(site, "lose-member")


@pytest.mark.turns(6)
@pytest.mark.parametrize("name", ["upgrade-driver", "drain-1", "replace-disk", "lose-node", "restore"])
def test_lifecycle_scenario_completes_under_load(site: Site, name: str) -> None:
    live_through(site, name)


def test_all_acknowledged_writes_are_readable_after_scenarios(site: Site) -> None:
    site.loads.read_all_again()
    print(run.summary(site))
