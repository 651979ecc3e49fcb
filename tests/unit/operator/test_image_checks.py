"""A daemon is stopped for a new image only after its node has run that image."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from curve_kube.objects.pods import Container
from curve_operator.controllers.cluster.image_checks import build_job, plan_image_checks
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.model.actions import Plan
from tests.unit.operator.conftest import DIRECTORIES, World
from tests.unit.operator.plan_view import applied

PULL_FAILS = {"containerStatuses": [{"state": {"waiting": {"reason": "ImagePullBackOff", "message": "no such tag"}}}]}


class Site(World):
    """A running cluster with an MDS on each node, whose reconciles include the checks of images."""

    def __init__(self) -> None:
        super().__init__(DIRECTORIES)
        self.settle()
        self.run_all()
        self.register(pool=True)
        self.later(minutes=1)
        self.restarted: list[str] = []
        self.checked: list[tuple[str, str]] = []

    def run(self, name: str, ready: bool = True) -> None:
        super().run(name, ready)
        for index, pod in enumerate(each for each in self.pods if each["owner"] == name):
            pod["spec"]["containers"] = self.objects["StatefulSet", name]["spec"]["template"]["spec"]["containers"]
            if name == "demo-mds":
                pod["spec"]["nodeName"] = f"n{index}"

    @property
    def jobs(self) -> list[dict[str, Any]]:
        return [item for (kind, _), item in self.objects.items() if kind == "Job"]

    def job_on(self, node: str) -> dict[str, Any]:
        (job,) = (each for each in self.jobs if each["spec"]["template"]["spec"]["nodeName"] == node)
        return job

    def reconcile(self) -> Plan:
        checks = plan_image_checks(self.settings, self.observed(), self.plan().restarts, self.now)
        plan = make_plan(self.settings, replace(self.observed(), refusals=checks.obstacles), self.now)[0]
        plan.actions += checks.actions
        self.carry_out(plan)
        for name in applied(plan, "Job"):
            job = self.objects["Job", name]
            job["metadata"]["creationTimestamp"] = self.now.isoformat()
            pod = job["spec"]["template"]["spec"]
            self.checked.append((pod["nodeName"], pod["containers"][0]["image"]))
        self.restarted += applied(plan)
        return plan

    def roll_out(self) -> None:
        """Reconcile until nothing changes any more, while every check succeeds and none is reported as a problem."""
        while (plan := self.reconcile()).actions:
            assert not plan.obstacles
            for job in self.jobs:
                job["status"] = {"succeeded": 1}
            for name in applied(plan):
                self.run(name)
            self.register(pool=True)
            self.later(minutes=1)

    def find_blockage(self) -> str:
        return "".join(each.message for each in self.reconcile().conditions if each.reason == "ImageUnavailable")


@pytest.fixture
def site() -> Site:
    return Site()


def test_upgrade_checks_each_image_once_on_each_node(site: Site) -> None:
    site.resource["spec"] |= {"image": "curve:2", "etcd": {"image": "etcd:2"}}
    site.roll_out()
    assert sorted(site.checked) == [(f"n{index}", image) for index in range(3) for image in ("curve:2", "etcd:2")]
    assert set(site.restarted) == {name for kind, name in site.objects if kind == "StatefulSet"}
    assert not site.jobs


@pytest.mark.parametrize(
    ("change", "is_checked"), [({"logLevel": "debug"}, False), ({"imagePullPolicy": "Always"}, True)]
)
def test_unchanged_image_is_checked_only_if_it_is_pulled_again(
    site: Site, change: dict[str, str], is_checked: bool
) -> None:
    site.resource["spec"] |= change
    site.roll_out()
    assert site.restarted and bool(site.checked) == is_checked


@pytest.mark.parametrize("corrected", ["curve:2", "curve:test"])
def test_no_daemon_is_stopped_until_the_image_is_corrected(site: Site, corrected: str) -> None:
    site.resource["spec"]["image"] = "curve:typo"
    assert "is checking the image curve:typo" in site.reconcile().waiting[0]
    site.job_on("n0")["status"] = {"succeeded": 1}
    name = site.job_on("n2")["metadata"]["name"]
    site.pods.append({"owner": name, "metadata": {"name": f"{name}-x"}, "status": PULL_FAILS})
    message = site.find_blockage()
    assert "curve:typo on node n2" in message and "no such tag" in message and "Correct the image" in message
    assert not site.restarted

    site.resource["spec"]["image"] = corrected
    site.roll_out()
    assert not site.jobs and bool(site.restarted) == (corrected == "curve:2")


def test_failed_check_is_repeated_and_one_that_never_ends_is_reported(site: Site) -> None:
    site.resource["spec"]["etcd"] = {"image": "etcd:2"}
    site.reconcile()
    site.jobs[0]["status"] = {"conditions": [{"type": "Failed", "status": "True"}]}
    assert "has failed" in site.find_blockage()
    site.later(minutes=2)
    site.reconcile()
    assert not site.find_blockage() and len(site.checked) == 2
    site.later(minutes=6)
    assert "has not finished" in site.find_blockage() and not site.restarted


def test_lost_node_is_not_asked_to_check_an_image(site: Site) -> None:
    site.resource["spec"]["image"] = "curve:2"
    restarts = site.plan().restarts
    site.nodes[2] = replace(site.nodes[2], ready=False)
    assert len(plan_image_checks(site.settings, site.observed(), restarts, site.now).actions) == 2


def test_command_of_the_check_succeeds(site: Site) -> None:
    job = build_job(site.settings, "n0", Container(name="mds"))
    program, *arguments = job["spec"]["template"]["spec"]["containers"][0]["command"]
    subprocess.run([Path(sys.executable).with_name(program), *arguments], check=True, capture_output=True, env={})
