"""Cause incidents on one installation, and judge what `doctor` and the dashboard say from their first seconds on."""

import json
import os
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Any

import pytest

from curve_storage.dashboard.pages import PAGES
from e2e.smoke.faults import pod_name, pods
from testkit.installation.install import Installation
from testkit.installation.kubectl_plugin import Plugin
from testkit.installation.ledger import NAME, Ledger
from testkit.installation.workload import DEFAULT, Workload
from testkit.testcluster.cluster import KubeCluster

pytestmark = [pytest.mark.box, pytest.mark.timeout(1200), pytest.mark.slow]
NAMED_WITHIN_SECONDS = 15
MAX_FAILOVER_SECONDS = 180
"""A bound that holds on a busy machine. The test prints the real duration."""
QUERIES = {"claim": f"?name={DEFAULT}/data-{NAME}-0", "impact": "?target=disk/1"}
BLAMES_MDS = ("mds_unreachable", "etcd_unavailable")


@dataclass(frozen=True)
class Headline:
    """The first problem that `doctor` or a page has reported. `asked_at` is when it was run or requested."""

    source: str
    asked_at: float
    code: str = ""
    summary: str = ""
    evidence: str = ""


class Observer:
    """Asks `doctor` and the dashboard, as an administrator would."""

    def __init__(self, box: KubeCluster, link: str) -> None:
        self._plugin = Plugin(box.paths.bin / "kubectl", box.kubeconfig)
        self._address, _, self._token = link.partition("/login#token=")

    def fetch(self, path: str) -> bytes:
        request = urllib.request.Request(self._address + path, headers={"Authorization": f"Bearer {self._token}"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as reply:
            return bytes(reply.read())

    def ask_doctor(self) -> list[Headline]:
        asked_at = time.time()
        return [_read_headline("doctor", asked_at, next(iter(self._plugin.findings()), None))]

    def ask_dashboard(self) -> list[Headline]:
        """Return the headline of each page."""
        found = []
        for page in PAGES:
            asked_at = time.time()
            try:
                data = json.loads(self.fetch(f"/api/v1/{page.name}{QUERIES.get(page.name, '')}"))
            except urllib.error.HTTPError as error:
                # This page refuses to guess while the MDS does not know the replicas.
                if (page.name, error.code) == ("impact", 503):
                    continue
                raise
            found.append(_read_headline(page.name, asked_at, data["headline"]))
        return found

    def ask_all(self) -> list[Headline]:
        return [*self.ask_doctor(), *self.ask_dashboard()]

    @contextmanager
    def watching(self) -> Iterator[tuple[list[Headline], list[Headline]]]:
        """Provide the headlines of `doctor` and of the dashboard, which are asked repeatedly in the background."""
        done = threading.Event()

        def repeat(ask: Callable[[], list[Headline]], found: list[Headline]) -> None:
            while not done.wait(2):
                found += ask()

        doctor: list[Headline] = []
        dashboard: list[Headline] = []
        with ThreadPoolExecutor() as pool:
            runs = [pool.submit(repeat, self.ask_doctor, doctor), pool.submit(repeat, self.ask_dashboard, dashboard)]
            try:
                yield doctor, dashboard
            finally:
                done.set()
            for run in runs:
                run.result()


def _read_headline(source: str, asked_at: float, finding: dict[str, Any] | None) -> Headline:
    if finding is None or finding["severity"] == "info":
        return Headline(source, asked_at)
    return Headline(source, asked_at, finding["code"], finding["summary"], finding["evidence"])


@pytest.fixture(scope="module")
def observer(box: KubeCluster, installation: Installation) -> Iterator[Observer]:
    """Run the dashboard on the last node, through which the test reaches it. No test powers that node off."""
    spec = installation.values["cluster"]["spec"]
    there = {"nodeSelector": {"kubernetes.io/hostname": box.nodes()[-1].name}}
    spec["dashboard"] = {"enabled": True, "placement": there}
    try:
        installation.release()
        yield Observer(box, installation.open_dashboard())
    finally:
        del spec["dashboard"]
        installation.release()


@pytest.fixture(scope="module")
def ledger(box: KubeCluster, installation: Installation) -> Iterator[Ledger]:
    """Start the database. If possible, its node also has the MDS leader, which makes a failover slowest."""
    nodes = [node.name for node in box.nodes()[:-1]]
    leader = installation.cluster()["status"]["mdsLeader"]
    leading = [each["spec"]["nodeName"] for each in pods(box, "mds") if pod_name(each) in leader]
    database = Ledger(box)
    try:
        database.start(next(name for name in (*leading, *nodes) if name in nodes))
        yield database
    finally:
        Workload(box).remove_all()


@pytest.fixture(autouse=True)
def _begin_healthy(box: KubeCluster, installation: Installation, ledger: Ledger, observer: Observer) -> None:
    def is_quiet() -> bool:
        try:
            codes = {each.code for each in observer.ask_dashboard()}
        except OSError as error:
            # A new dashboard is not reachable at once, and does not know the PVC yet.
            print(error)
            return False
        return not codes & {"node_down", "node_silent", "dns_unavailable", "rollout_blocked", "metrics_unreachable"}

    box.wait("the cluster is ready", lambda: is_settled(installation), 600, every=2)
    box.wait("the dashboard shows no incident", is_quiet, 300, every=2)


def find_condition(installation: Installation, kind: str) -> dict[str, Any]:
    return next((each for each in installation.cluster()["status"]["conditions"] if each["type"] == kind), {})


def is_settled(installation: Installation) -> bool:
    cluster = installation.cluster()
    if cluster["status"]["observedGeneration"] != cluster["metadata"]["generation"]:
        return False
    return installation.healthy() and find_condition(installation, "Reconciling")["status"] == "False"


def print_changes(title: str, headlines: list[Headline], since: float) -> None:
    for summary, group in groupby(headlines, lambda each: each.summary):
        first = next(group)
        print(f"{title} at {first.asked_at - since:.0f} s: {summary or 'No problems.'} {first.evidence}")


def test_node_without_power_is_named_first_and_its_database_moves(
    box: KubeCluster, ledger: Ledger, observer: Observer
) -> None:
    node = box.node(ledger.commits()[-1].node)

    def is_ready() -> bool:
        conditions = box.get("node", node.name)["status"]["conditions"]
        return any((each["type"], each["status"]) == ("Ready", "True") for each in conditions)

    try:
        with observer.watching() as (doctor, dashboard):
            off = time.time()
            print(f"{node.name} loses power at {time.strftime('%X')}")
            node.stop()
            box.wait("the database moves", lambda: ledger.commits()[-1].node != node.name, MAX_FAILOVER_SECONDS)
            resumed = next(each.time for each in ledger.commits() if each.node != node.name)
            load = os.getloadavg()[0]
            print(f"the database accepted a write on another node after {resumed - off:.1f} s, at a load of {load:.1f}")
            # The headline must also survive the moment at which Kubernetes notices the failure.
            box.wait("Kubernetes notices the failure", lambda: not is_ready(), 120, every=2)
            end = time.time() + 10
            box.wait("doctor runs after that", lambda: doctor and doctor[-1].asked_at > end, 180)
    finally:
        node.start()

    print_changes("doctor", doctor, off)
    print_changes("dashboard", dashboard, off)
    assert all(a.number < b.number for a, b in pairwise(ledger.commits())), "an acknowledged commit was lost"
    for headlines in (doctor, dashboard):
        assert not [each for each in headlines if each.code in BLAMES_MDS]
        named_at = min(each.asked_at for each in headlines if node.name in each.summary)
        since = min(named_at, off + NAMED_WITHIN_SECONDS)
        assert not [each for each in headlines if each.asked_at >= since and f"ode {node.name} " not in each.summary]
        # Once the node is known to be down, that remains the headline.
        are_down = [each.code == "node_down" for each in headlines]
        assert are_down[-1] and are_down == sorted(are_down)


def test_dns_outage_is_named_and_mounted_volumes_keep_working(
    box: KubeCluster, ledger: Ledger, observer: Observer
) -> None:
    dns = ("deployment/coredns", "-n", "kube-system")
    replicas = box.get(*dns)["spec"]["replicas"]
    box.kubectl("scale", *dns, "--replicas=0")
    try:
        box.wait("DNS has stopped", lambda: not box.get("pods", "-n", "kube-system", "-l", "k8s-app=kube-dns")["items"])
        stopped = time.time()
        with observer.watching() as (doctor, dashboard):
            box.wait("doctor runs", lambda: doctor and doctor[-1].asked_at > stopped + 2 * NAMED_WITHIN_SECONDS, 180)
            asked = time.time()
            box.wait("the database still commits", lambda: ledger.commits()[-1].time > asked, 60)
    finally:
        box.kubectl("scale", *dns, f"--replicas={replicas}")

    print_changes("doctor", doctor, stopped)
    print_changes("dashboard", dashboard, stopped)
    assert not [each for each in dashboard if each.code in BLAMES_MDS]
    late = [each for each in dashboard if each.asked_at > stopped + NAMED_WITHIN_SECONDS]
    assert {each.code for each in (*doctor, *late)} == {"dns_unavailable"}


def test_rollout_stops_no_chunkserver_on_a_cordoned_or_tainted_node(
    box: KubeCluster, installation: Installation, observer: Observer
) -> None:
    node, *others = (each.name for each in box.nodes())
    storage = installation.values["cluster"]["spec"]["storage"]

    def list_pods(*nodes: str) -> set[str]:
        return {each["metadata"]["uid"] for name in nodes for each in pods(box, "chunkserver", name)}

    def check_blocked(reason: str, cause: str) -> None:
        def is_named() -> bool:
            return all(each.code == "rollout_blocked" and cause in each.evidence for each in observer.ask_all())

        box.wait(reason, lambda: find_condition(installation, "RolloutBlocked").get("reason") == reason, 300, every=2)
        box.wait("the other nodes are updated", lambda: not list_pods(*others) & elsewhere, 600, every=2)
        box.wait("the cause is named", is_named, 300, every=2)
        assert list_pods(node) == kept
        assert not any("deletionTimestamp" in each["metadata"] for each in pods(box, "chunkserver", node))
        assert installation.healthy()

    kept = list_pods(node)
    elsewhere = list_pods(*others)
    box.kubectl("cordon", node)
    try:
        storage["rebuildBytesPerSecond"] = "201Mi"
        installation.release()
        check_blocked("NodeCordoned", f"node {node} is cordoned")
        box.kubectl("taint", "node", node, "maintenance:NoSchedule")
        box.kubectl("uncordon", node)
        check_blocked("NodeTainted", f"node {node} has the taint maintenance")
    finally:
        box.kubectl("patch", "node", node, "--type=merge", '--patch={"spec": {"unschedulable": null, "taints": null}}')
    box.wait("the rollout finishes", lambda: not list_pods(node) & kept and is_settled(installation), 600, every=2)


def test_image_that_cannot_be_pulled_stops_no_daemon(
    box: KubeCluster, installation: Installation, observer: Observer
) -> None:
    def list_daemons() -> set[str]:
        found = (each for name in ("mds", "chunkserver", "metaserver") for each in pods(box, name))
        return {each["metadata"]["uid"] for each in found if "deletionTimestamp" not in each["metadata"]}

    def is_named() -> bool:
        return all(
            each.code == "rollout_blocked" and "curve:missing" in each.evidence for each in observer.ask_doctor()
        )

    before = list_daemons()
    spec = installation.values["cluster"]["spec"]
    spec["image"] = "localhost/curve:missing"
    try:
        installation.release()
        box.wait("doctor names the image", is_named, 300, every=5)
        assert find_condition(installation, "RolloutBlocked")["reason"] == "ImageUnavailable"
    finally:
        del spec["image"]
        installation.release()
    box.wait("the cluster is ready", lambda: is_settled(installation), 600, every=2)
    assert list_daemons() == before
