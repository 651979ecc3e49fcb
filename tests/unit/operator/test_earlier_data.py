"""Test that a new cluster waits for a choice about the data on its nodes, with real survey programs and directories."""

import fcntl
import json
import shutil
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from curve_kube.objects.meta import Manifest
from curve_operator import names
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.disk_setup import main as disk
from curve_operator.disk_setup import survey
from curve_operator.disk_setup.report import MAX_REPORT_BYTES, Report
from curve_storage.mds.state import records
from tests.unit.operator.conftest import START
from tests.unit.operator.test_disk import register
from tests.unit.operator.test_reconcile import ApiInMemory

NODES = ("n0", "n1", "n2")
DATA = "/var/lib/curve"
DISK = "/mnt/disk"
FIRST = "1" * 32
SECOND = "2" * 32


def write_etcd(directory: Path, *cluster_ids: str) -> None:
    """Write a database file with a revision of the cluster's record for each ID, the newest first."""
    content = b""
    for age, cluster_id in enumerate(cluster_ids):
        record = records.ClusterRecord(cluster_id=cluster_id)
        value = records.encode(record)
        numbers = bytes([0x10, 2, 0x18, 0x80 + age, 9 - age, 0x20, 1, 0x2A, len(value)])
        content += bytes(100) + b"/curve/a/demo/" + record.key.encode() + numbers + value
    database = directory / disk.ETCD_DATABASE
    database.parent.mkdir(parents=True)
    database.write_bytes(content)
    (database.parents[1] / "wal").mkdir()


def write_disk(directory: Path, cluster_id: str, name: str = "a/demo") -> None:
    directory.mkdir(parents=True, exist_ok=True)
    disk.mark(directory, disk.Owner("old-uid", name), "")
    register(directory, cluster_id)


class Site(ApiInMemory):
    """A Kubernetes API with the CurveCluster a/demo, whose nodes are directories and run the survey Jobs."""

    def __init__(self, root: Path) -> None:
        super().__init__()
        self.root = root
        self.now = START
        self.down: set[str] = set()
        self.operator = ClusterReconciler(self, "curve:test", "test", lambda: True, lambda: self.now.timestamp())
        self.install()

    def install(self, **spec: Any) -> None:
        """Replace the CurveCluster with a new one, and remove all its objects."""
        self.objects = {key: item for key, item in self.objects.items() if key[0] == "Node"}
        self.cluster("a", "demo", {"storage": {"nodeSelector": {}, "directories": [{"path": DISK}]}, **spec})

    @property
    def resource(self) -> dict[str, Any]:
        return self.objects[names.KIND, "a", "demo"]

    def change(self, **spec: Any) -> None:
        self.resource["spec"].update(spec)
        self.resource["metadata"]["generation"] += 1

    def path(self, node: str, path: str) -> Path:
        return self.root / node / path.lstrip("/")

    def leave_data(self, cluster_id: str, disk_path: str = DISK) -> None:
        for node, member in zip(NODES, "abc", strict=True):
            write_etcd(self.path(node, f"{DATA}/a-demo/etcd-{member}"), cluster_id)
            write_disk(self.path(node, disk_path), cluster_id)

    def files(self) -> set[Path]:
        return {each for each in self.root.glob("n*/**/*") if each.is_file()}

    def of_kind(self, kind: str) -> list[dict[str, Any]]:
        return [item for key, item in self.objects.items() if key[0] == kind]

    @property
    def has_daemons(self) -> bool:
        return bool(self.of_kind("StatefulSet"))

    @property
    def message(self) -> str:
        return str(self.status("a", "demo")["message"])

    @property
    def reason(self) -> str:
        return str(self.condition("a", "demo", "EarlierData")["reason"])

    def events(self, reason: str) -> list[str]:
        return [each["message"] for each in self.of_kind("Event") if each["reason"] == reason]

    def power(self, node: str, *, is_on: bool) -> None:
        self.objects["Node", "", node]["status"]["conditions"][0]["status"] = str(is_on)
        self.down = self.down - {node} if is_on else self.down | {node}

    async def apply(self, kind: Any, manifest: Manifest, manager: str) -> Manifest:
        created = {"creationTimestamp": f"{self.now:%Y-%m-%dT%H:%M:%SZ}"}
        return self.put({**manifest, "metadata": {**manifest["metadata"], **created}})

    async def delete(self, kind: Any, name: str, namespace: str = "", **_: Any) -> None:
        del self.objects[kind.resource.kind, namespace, name]
        self.objects.pop(("Pod", namespace, name), None)

    async def run(self, rounds: int = 3, seconds: int = 1) -> None:
        for _ in range(rounds):
            self.now += timedelta(seconds=seconds)
            await self.operator.reconcile("a", "demo")
            for job in self.of_kind("Job"):
                template = job["spec"]["template"]
                has_run = ("Pod", "a", job["metadata"]["name"]) in self.objects
                if not has_run and template["spec"]["nodeName"] not in self.down:
                    ended = {"terminated": {"exitCode": 0, "message": self._survey(template["spec"])}}
                    metadata = job["metadata"] | template["metadata"]
                    status = {"phase": "Succeeded", "containerStatuses": [{"state": ended}]}
                    self.put({"kind": "Pod", "metadata": metadata, "spec": template["spec"], "status": status})

    def _survey(self, pod: dict[str, Any]) -> str:
        root = self.root / pod["nodeName"]
        report = self.root / "report"
        replaced = [f"--data-root={root}", f"--directory-root={root}", f"--report={report}"]
        assert survey.main([*pod["containers"][0]["command"][2:], *replaced]) == 0
        return report.read_text()


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    made = Site(tmp_path)
    yield made
    await made.operator.close()


async def test_cluster_on_empty_nodes_starts_after_one_job_on_each(site: Site) -> None:
    await site.run(1)
    assert len(site.of_kind("Job")) == 3 and not site.has_daemons
    await site.run(1)
    assert site.has_daemons
    await site.run(1)
    assert not site.of_kind("Job")
    assert not [each for each in site.of_kind("Event") if "Earlier" in each["reason"]]
    assert not site.status("a", "demo")["etcdFormerMembers"]


async def test_new_cluster_waits_until_the_data_is_adopted(site: Site) -> None:
    site.leave_data(FIRST)
    files = site.files()
    await site.run(6, seconds=40)
    assert not site.has_daemons and site.status("a", "demo")["phase"] == "Pending"
    for text in (f"`adopt: {FIRST}`", f"`erase: [{FIRST}]`", f"{DISK} on n0, n1, n2", f"{DATA}/a-demo/etcd-b on n1"):
        assert text in site.message
    (event,) = site.events("EarlierDataUnresolved")
    assert event in site.message

    site.change(earlierData={"adopt": SECOND})
    await site.run()
    assert not site.has_daemons
    site.change(earlierData={"adopt": FIRST})
    await site.run()
    assert site.has_daemons and site.files() == files
    assert site.events("EarlierDataResolved") == [f"the data of cluster {FIRST} is being adopted"]


async def test_erasing_starts_an_empty_cluster_and_spares_every_later_one(site: Site) -> None:
    site.leave_data(FIRST, f"{DATA}/old")
    write_disk(site.path("n0", f"{DATA}/a_demo/meta3"), FIRST)
    write_disk(site.path("n0", f"{DATA}/neighbour"), SECOND, "b/demo")
    write_etcd(site.path("n0", f"{DATA}/b-demo/etcd-a"), SECOND)
    site.path("n1", f"{DATA}/old/photo").write_text("of last summer")
    kept = {each for each in site.files() if {"neighbour", "b-demo", "photo"} & set(each.parts)}
    site.install(earlierData={"erase": [FIRST]})
    await site.run()
    assert site.has_daemons and site.files() == kept

    site.leave_data("3" * 32)
    files = site.files()
    site.install(earlierData={"erase": [FIRST]})
    await site.run()
    assert not site.has_daemons and site.files() == files and f"`erase: [{FIRST}, {'3' * 32}]`" in site.message


async def test_adoption_needs_the_earlier_disks(site: Site) -> None:
    site.leave_data(FIRST, f"{DATA}/old")
    site.change(earlierData={"adopt": FIRST})
    await site.run()
    assert site.reason == "DisksMissing" and f"{DATA}/old (not in spec) on n0, n1, n2" in site.message
    site.change(storage={"nodeSelector": {}, "directories": [{"path": f"{DATA}/old"}]})
    await site.run()
    assert site.has_daemons


@pytest.mark.parametrize(("unmounted", "reason"), [("/", "NothingToAdopt"), (DISK, "DisksMissing")])
async def test_adoption_waits_until_the_disks_are_mounted(site: Site, unmounted: str, reason: str) -> None:
    site.leave_data(FIRST)
    for node in NODES:
        site.path(node, unmounted).rename(site.root / f"unmounted-{node}")
    site.change(earlierData={"adopt": FIRST})
    await site.run(5, seconds=40)
    assert not site.has_daemons and site.reason == reason and "Mount" in site.message
    for node in NODES:
        (site.root / f"unmounted-{node}").rename(site.path(node, unmounted))
    await site.run(4, seconds=40)
    assert site.has_daemons and site.events("EarlierDataResolved") == [f"the data of cluster {FIRST} is being adopted"]


CLAIM_SET = {"name": "ssd", "count": 3, "size": "9Gi", "storageClassName": "cloud"}
ON_CLAIMS = {"etcd": {"volumeClaim": {}}, "storage": {"volumeClaimSets": [CLAIM_SET]}}


@pytest.mark.parametrize("spec", [{}, ON_CLAIMS])
async def test_cluster_with_nothing_to_adopt_starts_only_without_that_choice(site: Site, spec: dict[str, Any]) -> None:
    site.change(earlierData={"adopt": FIRST}, **spec)
    await site.run()
    assert not site.has_daemons and "remove spec.earlierData.adopt" in site.message
    site.change(earlierData={})
    await site.run()
    assert site.has_daemons

    # The choice has no effect on a cluster that has started.
    site.change(earlierData={"adopt": FIRST})
    await site.run()
    assert "EarlierData" not in [each["type"] for each in site.status("a", "demo")["conditions"]]


async def test_cluster_on_claims_adopts_those_that_remain(site: Site) -> None:
    site.change(earlierData={"adopt": FIRST}, **ON_CLAIMS)
    metadata = {"namespace": "a", "name": "data-demo-etcd-a-0", "labels": names.labels("demo", "etcd")}
    site.put({"kind": "PersistentVolumeClaim", "metadata": metadata})
    await site.run()
    assert site.has_daemons


async def test_adoption_continues_without_a_node_but_not_on_another_clusters_data(site: Site) -> None:
    site.leave_data(FIRST)
    shutil.rmtree(site.path("n0", f"{DATA}/a-demo"))
    write_etcd(site.path("n0", f"{DATA}/a-demo/etcd-a"), SECOND)
    site.power("n2", is_on=False)
    site.change(earlierData={"adopt": FIRST})
    await site.run()
    assert not site.has_daemons and f"adding {SECOND} to spec.earlierData.erase" in site.message
    site.change(earlierData={"adopt": FIRST, "erase": [SECOND]})
    await site.run()
    assert site.has_daemons and site.path("n0", f"{DISK}/store/chunk").exists()


@pytest.mark.parametrize("fault", ["node", "directory"])
async def test_node_that_cannot_be_examined_holds_up_the_cluster_until_it_is_repaired(site: Site, fault: str) -> None:
    unreadable = site.path("n2", f"{DISK}/store/identity")
    if fault == "node":
        site.power("n2", is_on=False)
    else:
        unreadable.mkdir(parents=True)
    await site.run(5, seconds=40)
    assert not site.has_daemons and site.reason == "CheckFailed" and "(n2: " in site.message
    site.power("n2", is_on=True)
    shutil.rmtree(unreadable, ignore_errors=True)
    await site.run(4, seconds=40)
    assert site.has_daemons


@pytest.mark.parametrize("report", ["", '{"found": {"a', '{"found": {"$(reboot)": ["/"]}}', "[]"])
async def test_invalid_report_does_not_count_as_an_empty_node(site: Site, report: str) -> None:
    await site.run(1)
    site.of_kind("Pod")[0]["status"]["containerStatuses"][0]["state"]["terminated"]["message"] = report
    await site.run()
    assert not site.has_daemons and site.reason == "CheckFailed"


async def test_cluster_starts_when_someone_has_emptied_the_nodes(site: Site) -> None:
    site.leave_data(FIRST)
    await site.run()
    for node in NODES:
        shutil.rmtree(site.root / node)
    await site.run(4, seconds=40)
    assert site.has_daemons


async def test_cluster_with_daemons_is_not_surveyed_after_losing_its_status(site: Site) -> None:
    await site.run()
    site.leave_data(FIRST)
    files = site.files()
    del site.resource["status"]
    site.change(earlierData={"erase": [FIRST]})
    await site.run()
    assert site.has_daemons and not site.of_kind("Job") and site.files() == files


async def test_waiting_cluster_is_deleted_without_touching_the_data(site: Site) -> None:
    site.leave_data(FIRST)
    files = site.files()
    await site.run()
    site.change(cleanupConfirm="Confirm")
    site.resource["metadata"]["deletionTimestamp"] = "2026-01-02T00:00:00Z"
    await site.run()
    assert not site.resource["metadata"]["finalizers"] and site.files() == files


async def test_data_that_is_in_use_is_not_erased(site: Site) -> None:
    site.leave_data(FIRST)
    site.change(earlierData={"erase": [FIRST]})
    with site.path("n1", f"{DISK}/store/lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        await site.run()
    assert not site.has_daemons and f"n1: cannot erase {DISK}: a daemon is still using it" in site.message
    assert site.path("n1", f"{DISK}/store/chunk").exists()
    await site.run(4, seconds=40)
    assert site.has_daemons and not site.files()


async def test_erasing_waits_for_the_earlier_clusters_etcd_claims(site: Site) -> None:
    site.change(earlierData={"erase": [FIRST]}, etcd={"volumeClaim": {}})
    metadata = {"namespace": "a", "name": "data-demo-etcd-a-0", "labels": names.labels("demo", "etcd")}
    site.put({"kind": "PersistentVolumeClaim", "metadata": metadata})
    await site.run()
    assert not site.has_daemons and "data-demo-etcd-a-0" in site.message


@pytest.mark.parametrize(
    "spec",
    [
        {"earlierData": {"adopt": FIRST, "erase": [FIRST]}},
        {"earlierData": {"erase": [FIRST]}, "mds": {"config": {"cluster_id": f"'{FIRST}'"}}},
    ],
)
async def test_choice_that_would_erase_the_new_clusters_own_id_is_rejected(site: Site, spec: dict[str, Any]) -> None:
    site.change(**spec)
    await site.run()
    assert site.status("a", "demo")["phase"] == "Failed" and not site.of_kind("Job")


async def test_cluster_that_continues_with_the_id_to_erase_is_rejected(site: Site) -> None:
    """An external etcd keeps the ID. If the choice stayed, the next installation would erase the data written since."""
    site.leave_data(FIRST)
    site.change(earlierData={"erase": [FIRST]}, etcd={"endpoints": ["http://127.0.0.1:1"]})
    await site.run()
    assert site.has_daemons
    site.resource["status"]["clusterId"] = FIRST
    await site.run(1)
    assert site.status("a", "demo")["phase"] == "Failed" and "earlierData.erase" in site.message
    site.change(earlierData={})
    await site.run(1)
    assert site.condition("a", "demo", "Accepted")["status"] == "True"


def run_survey(directory: Path, *options: str) -> Report:
    report = directory / "report"
    survey.main([f"--data-dir={directory}", f"--report={report}", *options])
    return Report(**json.loads(report.read_text()))


def test_etcd_is_identified_by_the_newest_revision_of_its_record(tmp_path: Path) -> None:
    write_etcd(tmp_path / "a-demo/etcd-a", FIRST, SECOND)
    write_etcd(tmp_path / "a-demo/etcd-b", "short", SECOND)
    assert list(run_survey(tmp_path).found) == [FIRST, "short"]


def test_data_without_a_readable_id_gets_one_of_its_own(tmp_path: Path) -> None:
    write_etcd(tmp_path / "a-demo/etcd-a")
    write_disk(tmp_path / "disk", FIRST)
    for each in tmp_path.glob("disk/store/identity*"):
        each.write_text("damaged")
    one, other = run_survey(tmp_path).found
    assert one.startswith("unknown-") and other.startswith("unknown-")
    assert list(run_survey(tmp_path, f"--erase={one}", f"--erase={FIRST}").found) == [other]


def test_interrupted_erasure_is_resumed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_disk(tmp_path / "disk", FIRST)
    remove = disk.remove_entries

    def fail_at_identity(entries: list[Path]) -> None:
        if any(each.name == "identity" for each in entries):
            raise OSError("the node loses power")
        remove(entries)

    monkeypatch.setattr(disk, "remove_entries", fail_at_identity)
    assert run_survey(tmp_path, f"--erase={FIRST}").errors
    monkeypatch.undo()
    assert list(run_survey(tmp_path).found) == [FIRST]
    assert run_survey(tmp_path, f"--erase={FIRST}") == Report(erased=[FIRST])


def test_long_report_keeps_every_cluster() -> None:
    text = Report({FIRST: [f"/dev/disk/by-id/{number:060}" for number in range(200)], SECOND: ["/a"]}).encode()
    assert len(text) <= MAX_REPORT_BYTES and list(json.loads(text)["found"]) == [FIRST, SECOND]
