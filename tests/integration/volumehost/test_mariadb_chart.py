"""Test the chart curve-mariadb with real MariaDB servers and TLS, on directories instead of volumes."""

import subprocess
from contextlib import ExitStack

import pytest

from testkit.certificates import Authority
from tests.integration.volumehost.polling import wait, wait_for_data
from tests.support.chart_objects import CHARTS
from tests.support.control_plane import ControlPlane, program
from tests.support.local_pods import LocalPod, private_network

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600), pytest.mark.slow]
ADDRESSES = {"db-source-0": "192.0.2.10", "db-replica-0": "192.0.2.11", "db-replica-1": "192.0.2.12"}
HOSTS = "192.0.2.10 db-source\n" + "".join(f"{ip} {pod}.db-peers.default.svc\n" for pod, ip in ADDRESSES.items())
CERTIFIED = ["db-source", "*.db-peers.default.svc"]


def sql(pod: LocalPod, statements: str) -> str:
    done = pod.run("mariadb", "--batch", "--skip-column-names", "--database=app", "--execute", statements)
    return (done.stdout + done.stderr).strip()


def is_ready(pod: LocalPod) -> bool:
    return bool(pod.log()) and pod.run("bash", "/etc/mysql/ready.sh").returncode == 0


def await_rows(count: int, *pods: LocalPod) -> None:
    wait_for_data(
        lambda: all(is_ready(pod) and sql(pod, "CALL count_rows") == str(count) for pod in pods), f"{count} rows"
    )


def test_lost_volumes_are_copied_from_the_server_with_the_latest_data(tmp_path_factory: pytest.TempPathFactory) -> None:
    def start_empty(name: str) -> LocalPod:
        wait(lambda: plane.kubectl("get", "pod", name).returncode == 0, f"{name} exists")
        pod = LocalPod(plane, name, ADDRESSES[name], directory("volume"), directory("pod"), HOSTS)
        stack.callback(lambda: print(f"--- {name}\n{pod.log()[-3000:]}"))
        stack.callback(pod.kill)
        pod.start()
        return pod

    directory = tmp_path_factory.mktemp
    authority = Authority()
    files = directory("tls")
    with private_network(), ControlPlane(directory("plane")) as plane, ExitStack() as stack:
        plane.apply(authority.issue_secret(files, "tls", CERTIFIED))
        install = [program("helm"), f"--kubeconfig={plane.kubeconfig}", "install", "db", CHARTS / "curve-mariadb"]
        subprocess.run([*install, "--set=image.registry=example.com,replicas=2,tls.secretName=tls"], check=True)
        source, behind, latest = map(start_empty, ADDRESSES)
        wait(lambda: is_ready(source), "the source is ready")
        assert sql(source, "CREATE TABLE t (n INT); CREATE PROCEDURE count_rows() SELECT count(*) FROM t") == ""
        await_rows(0, behind, latest)
        assert sql(behind, "STOP SLAVE") == sql(source, "CREATE USER other; INSERT INTO t VALUES (1)") == ""
        await_rows(1, latest)

        source.kill()
        latest.kill()
        source = start_empty(source.name)
        wait(lambda: "db-replica-1, which may have the data" in source.log(), "the source waits for every replica")
        assert not is_ready(source)
        latest.start()
        await_rows(1, source)
        assert sql(source, "DROP USER other; INSERT INTO t VALUES (2)") == ""
        await_rows(2, latest)

        # The new source has no binary log of the transactions that this replica lacks.
        sql(behind, "START SLAVE")
        wait(lambda: not is_ready(behind), "the replica that is behind is refused")
        behind.kill()
        copy = start_empty(behind.name)
        await_rows(2, copy)

        plane.apply(authority.issue_secret(files, "tls", CERTIFIED))
        renewed = (files / "tls.crt").read_text()
        pods = (source, latest, copy)
        for pod in pods:
            pod.update_files()
        wait(lambda: all(renewed in pod.served_certificate("mysql", 3306) for pod in pods), "the renewal is loaded")
        client = ["mariadb", "--host=db-source", "--user=app", f"--password={source.secret('db')['app-password']}"]
        insert = [*client, "--execute=INSERT INTO app.t VALUES (3)"]
        assert copy.run(*insert, "--skip-ssl").returncode == 1 and copy.run(*insert, "--ssl").returncode == 0
        await_rows(3, *pods)
        beat = sql(source, "SELECT now(6)")
        wait(lambda: sql(copy, f"SELECT ts > '{beat}' FROM heartbeat.heartbeat") == "1", "the heartbeat continues")

        # Like a replica that a restored source has refused, this one has the highest number but lacks the last row.
        assert sql(copy, "STOP SLAVE; SET gtid_seq_no = 1000000; DELETE FROM t") == ""
        assert sql(source, "DO SLEEP(3); INSERT INTO t VALUES (4)") == ""
        await_rows(4, latest)
        source.kill()
        source = start_empty(source.name)
        wait(lambda: "db-replica-1 has more recent ones" in source.log(), "the source refuses to choose")
        copy.kill()
        start_empty(copy.name)
        await_rows(4, source)
