"""Shared block volumes with real pods, by the commands of the how-to guides."""

import os
import re
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from e2e.smoke.faults import container_processes
from testkit.docs.documents import ROOT
from testkit.docs.guides import Guides
from testkit.installation.install import Installation
from testkit.installation.workload import DEFAULT, Workload
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import CommandFailed
from testkit.testcluster.images import catalog, dockerfile

PODS = {f"shared-pg-{number}" for number in range(3)}
COMMITS = 50
pytestmark = [pytest.mark.box, pytest.mark.timeout(1500)]


@pytest.fixture
def workload(box: KubeCluster, installation: Installation) -> Iterator[Workload]:
    made = Workload(box)
    made.remove_all()
    yield made
    for pod in sorted(PODS):
        print(made.logs(pod)[-2000:])
    made.remove_all()
    made.delete("-f", str(ROOT / "examples/shared-disk"))
    made.delete("secret/shared-pg", "configmap/shared-pg")


@pytest.fixture
def guides(box: KubeCluster, tmp_path: Path) -> Guides:
    return Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)


def adapted_examples() -> dict[str, str]:
    """Return replacements for a guide's commands, with which the examples fit the test cluster's images and disks."""
    edits = {
        "shared-disk/storage-class.yaml": r"s|^parameters:|&\n  onDelete: purge|",
        "shared-disk/postgresql.yaml": f"s|image: .*|image: {dockerfile.POSTGRES.reference}|; s|20Gi|1Gi|",
        "shared-block-pvc.yaml": f"s|image: .*|image: {catalog.references()['curve-workload']}|",
    }
    return {
        f"kubectl apply -f examples/{name}": f"sed '{edit}' examples/{name} | kubectl apply -f -"
        for name, edit in edits.items()
    }


@pytest.mark.slow
def test_unprivileged_pod_fences_the_former_owner(workload: Workload, guides: Guides) -> None:
    assert (
        guides.follow("share-a-block-volume", "Take ownership explicitly", replace=adapted_examples()).count("acquired")
        == 2
    )
    assert guides.follow("share-a-block-volume", "Verify").split() == ["refused", "first"]


@pytest.mark.slow
def test_postgresql_fails_over_from_a_running_writer_without_losing_a_commit(
    box: KubeCluster, workload: Workload, guides: Guides
) -> None:
    def sql(pod: str, *statements: str) -> str:
        """Return the output of the statements, each of which is a transaction, or the error message."""
        try:
            return workload.run(pod, "psql", "-qAt", *(f"--command={each}" for each in statements)).strip()
        except CommandFailed as error:
            return f"failed: {error.output}"

    def writer() -> str:
        return str(box.get("lease", "shared-pg")["spec"]["holderIdentity"])

    def await_writer_after(former: str) -> str:
        def is_serving() -> bool:
            return (pod := writer()) != former and sql(pod, "select pg_is_in_recovery()") == "f"

        began = time.monotonic()
        box.wait("a new writer", is_serving, 180, every=1)
        print(f"PostgreSQL: {writer()} took over the shared disk from {former} in {time.monotonic() - began:.0f} s")
        return writer()

    box.provide_images(dockerfile.POSTGRES)
    guides.follow("share-a-block-volume", "Start the database", replace=adapted_examples())
    assert "(2 rows)" in guides.follow("share-a-block-volume", "Check the roles")
    first = writer()
    inserts = [f"insert into ledger values ({number})" for number in range(1, COMMITS + 1)]
    assert sql(first, "create table ledger (id integer)", *inserts) == ""

    # Only the renewal of the Lease stops. The server keeps running, with the disk mounted.
    workload.run(first, "sh", "-c", "kill -STOP $(cat /run/member.pid)")
    second = await_writer_after(first)
    assert sql(first, "insert into ledger values (-1)").startswith("failed")
    box.wait("storage error logged", lambda: re.search("Input/output error|Read-only file", workload.logs(first)))
    workload.run(first, "sh", "-c", "kill -CONT $(cat /run/member.pid)")

    (third,) = PODS - {first, second}
    guides.follow("share-a-block-volume", "Switch over", replace={"shared-pg-1": third})
    assert await_writer_after(second) == third
    assert sql(third, "insert into ledger values (0)") == ""
    query = "select count(*), min(id) from ledger"
    expected = f"{COMMITS + 1}|0"
    assert sql(third, query) == expected
    # The former writers can get the last row only through the write Service.
    box.wait("readers up to date", lambda: sql(first, query) == sql(second, query) == expected, 240, every=2)
    print(f"all {COMMITS + 1} acknowledged commits are on the writer and both readers, and the late one is not")

    # Now only the server hangs, and its pod could still renew the Lease.
    for process in container_processes(box, third, namespace=DEFAULT):
        if process.name == "postgres":
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGSTOP)
    assert sql(await_writer_after(third), query) == expected
    box.wait("hung writer restarted", lambda: "starting as the writer" not in workload.logs(third), every=2)
    box.wait("hung writer is a reader", lambda: sql(third, "select pg_is_in_recovery()") == "t", 240, every=2)
