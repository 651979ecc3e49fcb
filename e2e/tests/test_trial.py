"""Follow the tutorial of a trial: measure the speed, cut the power of a node under a writer, and restore a backup."""

import os
import re
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from e2e.tests.namespaces import Namespace
from e2e.tests.test_incidents import MAX_FAILOVER_SECONDS, is_settled
from e2e.tests.test_snapshots import await_backup_service, configure_backups
from testkit.docs.guides import Guides
from testkit.installation.install import NAMESPACE, Installation
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images import catalog
from testkit.testcluster.paths import REPOSITORY
from testkit.testcluster.pods import is_ready

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(1800)]

EXAMPLE = "examples/verifying-writer.yaml"
OWN_WRITER = {EXAMPLE: "writer.yaml"}
"""Replaces the example with a copy whose image the test cluster has."""
SHORT_BENCH = {"curve bench": "curve bench --seconds=0.5 --mebibytes=16"}
IN_BACKGROUND = {"> synced.txt": "> synced.txt 2> /dev/null & echo $!"}
SHOW_ERRORS = {"| tee": "2> errors.txt | tee", "report.txt": "report.txt; cat errors.txt"}
"""Adds a command's errors to the output, because `tee` hides its exit status."""


@pytest.fixture
def trial(box: KubeCluster, installation: Installation) -> Iterator[Namespace]:
    """Set a backup target, and provide the namespace that the tutorial creates."""
    configure_backups(box, installation)
    await_backup_service(box)
    await_recovery(box, installation)
    namespace = Namespace("trial")
    yield namespace
    namespace.delete_with_backups()


def await_recovery(box: KubeCluster, installation: Installation) -> None:
    """Wait until all of Curve runs, which a person would find after the minutes between two steps."""

    def are_pods_ready() -> bool:
        pods = box.get("pods", "-n", NAMESPACE)["items"]
        return all(is_ready(each) or each["status"]["phase"] == "Failed" for each in pods)

    box.wait("Curve is ready", lambda: is_settled(installation) and are_pods_ready(), 600, every=2)
    installation.await_filesystem()


def cut_power(trial: Namespace, guides: Guides, log: Path) -> None:
    """Power off the writer's node until the writer has checked its records on another one."""
    node = trial.node(trial.get("pod", "writer-0")["spec"]["nodeName"])

    def has_moved() -> bool:
        pod = trial.get("pod", "writer-0")
        return pod["spec"].get("nodeName") != node.name and is_ready(pod)

    follower = int(guides.follow("trial", "Cut the power", IN_BACKGROUND))
    try:
        trial.wait("records are synced", lambda: log.exists() and "synced record 50" in log.read_text())
        node.stop()
        trial.wait("the writer moves", has_moved, 2 * MAX_FAILOVER_SECONDS, every=2)
        guides.follow("trial", "Check the records")
    finally:
        node.start()
        # The command may have ended with its connection.
        with suppress(ProcessLookupError):
            os.kill(follower, signal.SIGTERM)


def test_trial_loses_no_synced_record_and_reports_no_node_name(
    box: KubeCluster, installation: Installation, trial: Namespace, tmp_path: Path
) -> None:
    guides = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    (tmp_path / "writer.yaml").write_text((REPOSITORY / EXAMPLE).read_text().replace("busybox:1.36", catalog.WORKLOAD))

    speed = guides.follow("trial", "Measure the speed", SHORT_BENCH | SHOW_ERRORS)
    assert speed.count("4 KiB synced file creation") == 2, speed
    assert not re.search("(Curve|Nodes|disks|syncs) +unknown", speed), speed
    trial.wait("the temporary PVCs are gone", lambda: not trial.get("pods,pvc")["items"], 180, every=2)

    guides.follow("trial", "Start a writer", OWN_WRITER)
    cut_power(trial, guides, tmp_path / "synced.txt")
    await_recovery(box, installation)
    guides.follow("trial", "Bring the node back")
    # After a short outage, the first wait may have seen the status that the node's pods had before it.
    await_recovery(box, installation)

    trial.wait("the default schedule exists", lambda: trial.get("curvesnapshotschedule/curve-backup-default"), every=2)
    restore = guides.follow("trial", "Restore a backup", OWN_WRITER | SHOW_ERRORS)
    assert re.search(r"data-writer-0 +backup/.* restored", restore), restore
    guides.follow("trial", "Clean up")

    report = (tmp_path / "report.txt").read_text()
    print(report)
    (synced,) = map(int, re.findall(r"synced record (\d+)", report))
    after_failure, after_restore = map(int, re.findall(r"found (\d+) intact records", report))
    assert 50 <= synced <= after_failure == after_restore
    assert not [node.name for node in box.nodes() if node.name in report or node.address in report]
