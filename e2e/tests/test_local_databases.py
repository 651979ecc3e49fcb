"""Both database charts on local volumes with TLS, through a hung and a lost volume.

`make test-full PART=local-volumes` runs this.
"""

import json
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from e2e.databases.load import Load
from e2e.smoke import faults
from e2e.tests.test_databases import REGISTRY, installed_mysql, installed_postgres
from testkit.certificates import Authority
from testkit.docs.guides import Guides
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import CommandFailed
from testkit.testcluster.paths import REPOSITORY

# The limit includes the start of the test cluster and the builds of its images, if this file runs alone.
pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(3600), pytest.mark.usefixtures("local_pool")]
VALUES = {
    REGISTRY: "localhost --set storage.className=curve-local,storage.size=1Gi,resources.requests.memory=128Mi"
    " --set tls.secretName=database-tls"
}


@pytest.fixture
def guides(box: KubeCluster, tmp_path: Path) -> Iterator[Guides]:
    hosts = ["pg", "mysql-source", "*.mysql-peers.default.svc"]
    box.apply(Authority().issue_secret(tmp_path / "tls", "database-tls", hosts), server_side=False)
    yield Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    box.kubectl("delete", "secret/database-tls")


@contextmanager
def hung_local_volumes(box: KubeCluster, node: str) -> Iterator[None]:
    """Stop the chunkserver of a node's local disk."""
    (pod,) = [each for each in faults.pods(box, "chunkserver", node) if "/var/lib/curve/local" in json.dumps(each)]
    processes = faults.container_processes(box, faults.pod_name(pod))
    assert processes

    def send(number: int) -> None:
        for process in processes:
            with suppress(ProcessLookupError):
                os.kill(process.pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


def test_postgresql_accepts_writes_within_a_minute_after_its_volume_hangs(box: KubeCluster, guides: Guides) -> None:
    with installed_postgres(box, guides, VALUES) as postgres:
        former = postgres.primary()
        standbys = postgres.standbys()
        with Load(postgres).running() as load:
            url = f"http://{postgres.address(former)}:8009/statements"
            fetch = ("python3", "-c", f"import urllib.request; print(urllib.request.urlopen('{url}').read())")
            insert = "INSERT INTO ledger SELECT $1"
            box.wait("statement reported", lambda: insert in box.kubectl("exec", standbys[0], "--", *fetch), every=3)
            with hung_local_volumes(box, postgres.nodes()[former]):
                load.await_service(time.time())
                assert postgres.primary() in standbys
                load.verify(*standbys)
            postgres.await_quorum()
        print(f"PostgreSQL: a hung volume paused writes for {load.longest_pause():.0f} s; {load.verify()} commits kept")
        assert load.longest_pause() < 60

        box.helm("uninstall", "pg", "-n", "default")
        box.kubectl("delete", "pvc", "-l", "app.kubernetes.io/instance=pg", timeout=300)
        install = ("install", "pg", REPOSITORY / "charts/curve-postgres", "--set=image.registry=localhost")
        with pytest.raises(CommandFailed) as refusal:
            box.helm(*install, "-n", "default")
        assert "has the state of a former database" in refusal.value.output


def test_mariadb_source_copies_the_replica_after_its_volume_is_lost(box: KubeCluster, guides: Guides) -> None:
    with installed_mysql(box, guides, VALUES) as mysql:
        assert len(set(mysql.nodes().values())) == 2
        with Load(mysql).running() as before:
            pass
        mysql.await_replication(mysql.replica)
        guides.follow("databases", "Replace a lost volume", {"pg-0": mysql.source})
        with Load(mysql).running() as after:
            pass
        assert before.verify() and after.verify()
        assert "Copying the data of mysql-replica-0" in box.kubectl("logs", mysql.source)
        assert mysql.metrics(mysql.source, 9104)["mysql_up"] == 1
