"""The charts curve-mariadb and curve-postgres with real servers, by the commands of their guides.

`make test-full PART=databases` runs them.
"""

import os
import re
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from statistics import median

import pytest

from curve_storage.units import MiB
from e2e.databases.load import Load
from e2e.databases.servers import Database, MySql, Patroni
from e2e.smoke.faults import container_processes
from testkit.docs.guides import Guides
from testkit.installation.install import XFS_CLASS, Installation
from testkit.installation.workload import DEFAULT, Workload, volume_snapshot
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.paths import REPOSITORY

pytestmark = [pytest.mark.box, pytest.mark.timeout(1200)]

REGISTRY = "registry.example.com"
COMMON_VALUES = "localhost --set storage.size=2Gi,resources.requests.memory=128Mi"
MYSQL_VALUES = {REGISTRY: COMMON_VALUES}
POSTGRES_VALUES = {
    REGISTRY: f"{COMMON_VALUES},resources.limits.cpu=2 --set 'failover.priorities={{1,2,3}}'"
    " --set 'failover.hook=echo $ROLE > /tmp/role'"
}


@pytest.fixture(scope="module")
def guides(box: KubeCluster, installation: Installation, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guides]:
    yield Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path_factory.mktemp("guides"))
    Workload(box).remove_all()
    Workload(box).delete("volumesnapshots", "--all")


@contextmanager
def installed_mysql(box: KubeCluster, guides: Guides, values: Mapping[str, str]) -> Iterator[MySql]:
    box.provide_images(MySql.image)
    database = MySql(box, "mysql")
    try:
        guides.follow("mariadb", replace=values)
        database.create_ledger()
        yield database
    finally:
        guides.follow("mariadb", "Uninstall")


@contextmanager
def installed_postgres(box: KubeCluster, guides: Guides, values: Mapping[str, str]) -> Iterator[Patroni]:
    box.provide_images(Patroni.image)
    database = Patroni(box, "pg")
    try:
        guides.follow("postgresql", replace=values)
        database.await_quorum()
        database.create_ledger()
        yield database
    finally:
        guides.follow("postgresql", "Uninstall")


@pytest.fixture(scope="module")
def mysql(box: KubeCluster, guides: Guides) -> Iterator[MySql]:
    with installed_mysql(box, guides, MYSQL_VALUES) as database:
        yield database


@pytest.fixture(scope="module")
def postgres(box: KubeCluster, guides: Guides) -> Iterator[Patroni]:
    with installed_postgres(box, guides, POSTGRES_VALUES) as database:
        yield database


def assert_own_node_and_volume(database: Database, count: int) -> None:
    nodes = database.nodes()
    claims = [database.box.get("pvc", f"data-{server}")["spec"] for server in nodes]
    assert len(set(nodes.values())) == len({claim["volumeName"] for claim in claims}) == count
    assert {claim["storageClassName"] for claim in claims} == {XFS_CLASS}


def sample(metrics: dict[str, float], name: str) -> float:
    """Return the only sample of a metric, whatever its labels are."""
    (value,) = [value for key, value in metrics.items() if key.partition("{")[0] == name]
    return value


def switch_over(postgres: Patroni, guides: Guides, candidate: str) -> None:
    print(guides.follow("postgresql", "Switch over", {"--candidate pg-1": f"--candidate {candidate}"}))
    postgres.box.wait(f"{candidate} is the primary", lambda: postgres.primary() == candidate, every=1)


@pytest.mark.slow
class TestMySql:
    def test_replica_on_another_node_follows_the_source(self, mysql: MySql, guides: Guides) -> None:
        assert_own_node_and_volume(mysql, 2)
        mysql.await_replication(mysql.replica)
        status = guides.follow("mariadb", "Verify")
        for line in ("Slave_IO_Running: Yes", "Slave_SQL_Running: Yes", "Using_Gtid: Slave_Pos"):
            assert line in status
        assert mysql.application_sql("mysql-replica", "SELECT @@read_only") in ("1", "ON")

    def test_schema_changes_and_transactions_are_replicated_identically(self, mysql: MySql) -> None:
        statements = """
            CREATE TABLE account (id INT PRIMARY KEY, balance INT);
            INSERT INTO account VALUES (1, 100), (2, 100), (3, 100);
            ALTER TABLE account ADD COLUMN token CHAR(36);
            BEGIN; UPDATE account SET balance = 200 WHERE id = 1; DELETE FROM account WHERE id = 3; COMMIT;
            BEGIN; UPDATE account SET balance = 0; INSERT INTO account VALUES (4, 1, ''); ROLLBACK;
            UPDATE account SET token = uuid();
        """
        mysql.application_sql(mysql.write_service, statements)
        mysql.await_replication(mysql.replica)
        assert mysql.sql(mysql.replica, "SELECT id, balance FROM account ORDER BY id") == "1\t200\n2\t100"
        assert mysql.checksums(mysql.replica) == mysql.checksums(mysql.source)

    def test_another_consumer_reads_row_events_through_the_dump_protocol(self, mysql: MySql, guides: Guides) -> None:
        mysql.sql(mysql.source, mysql.insert(1).format(number=4711))
        printed = guides.follow("mariadb", "Read the binary log")
        assert re.search(r"^binlog\.000001\t\d+", printed, re.M) and "binlog v 4" in printed
        assert "### INSERT INTO `app`.`ledger`\n### SET\n###   @1=4711" in printed

    def test_rows_per_second_and_lag_are_measured_and_exported(self, box: KubeCluster, mysql: MySql) -> None:
        rows = 1000
        written = 'mysql_global_status_handlers_total{handler="write"}'
        probe = r"""
            SELECT timestampdiff(MICROSECOND, written, sysdate(6)) AS age FROM ledger ORDER BY number DESC LIMIT 1\G
            SHOW SLAVE STATUS\G DO sleep(0.25);
        """
        before = {server: mysql.metrics(server, 9104)[written] for server in mysql.servers()}
        with Load(mysql, rows).running() as load:
            samples = mysql.sql(mysql.replica, probe * 60, "--column-names")
        mysql.await_replication(mysql.replica)
        seconds = time.time() - load.commits()[0].started
        total = load.verify() * rows
        ages = [int(age) / 1e6 for age in re.findall(r"^age: (\d+)", samples, re.M)]
        behind = max(map(int, re.findall(r"Seconds_Behind_Master: (\d+)", samples)))
        print(
            f"MariaDB: {total / seconds:,.0f} replicated rows/s; lag by timestamp {median(ages):.2f} s (at most "
            f"{max(ages):.2f} s), Seconds_Behind_Master at most {behind}; the reference is 15,000 rows/s and 1 s"
        )

        for server, count in before.items():
            assert mysql.metrics(server, 9104)[written] - count >= total
        metrics = mysql.metrics(mysql.replica, 9104)
        (dashboard,) = box.get("configmap", "mysql-dashboard")["data"].values()
        shown = set(re.findall(r"mysql_\w+", dashboard))
        assert shown and shown <= {key.partition("{")[0] for key in metrics}
        assert sample(metrics, "mysql_slave_status_slave_sql_running") == 1
        assert sample(metrics, "mysql_heartbeat_stored_timestamp_seconds") > load.commits()[0].started

    def test_large_transaction_is_replicated_whole_or_not_at_all(self, box: KubeCluster, mysql: MySql) -> None:
        size = 64 * MiB
        rows = 16_384
        insert = f"INSERT INTO bulk SELECT repeat(md5(seq), {size // rows // 32}) FROM seq_1_to_{rows}"
        count = "SELECT count(*) FROM bulk"
        mysql.sql(mysql.source, f"CREATE TABLE bulk (payload TEXT); {insert}")
        mysql.await_replication(mysql.replica)
        assert mysql.sql(mysql.replica, count) == str(rows)

        # Only a replica that is behind reads the half-written transaction.
        mysql.sql(mysql.replica, "STOP SLAVE")
        mysql.sql(mysql.source, mysql.insert(1).format(number=1))
        processes = container_processes(box, mysql.source, "mariadb", DEFAULT)
        (server,) = [process for process in processes if process.name == "mariadbd"]
        binlog = Path(f"/proc/{server.pid}/root/data/mysql", mysql.sql(mysql.source, "SHOW MASTER STATUS").split()[0])
        start = binlog.stat().st_size
        with ThreadPoolExecutor(1) as pool:
            transaction = pool.submit(mysql.sql, mysql.source, insert)
            box.wait("commit begun", lambda: binlog.stat().st_size > start + size // 8, every=0.002)
            os.kill(server.pid, signal.SIGKILL)
            allowed = (rows, 2 * rows) if transaction.exception() else (2 * rows,)
        # A replica that receives a later transaction has passed the torn one.
        box.wait("source restarted", lambda: mysql.sql(mysql.source, "DROP TABLE IF EXISTS absent; SELECT 1"), 300, 2)
        mysql.sql(mysql.replica, "START SLAVE")
        mysql.await_replication(mysql.replica)
        found = int(mysql.sql(mysql.replica, count))
        assert found in allowed and found == int(mysql.sql(mysql.source, count))
        logs = dict(line.split() for line in mysql.sql(mysql.source, "SHOW BINARY LOGS").splitlines())
        print(
            f"MariaDB: a transaction of {size // MiB} MiB was replicated. Another was killed after writing "
            f"{(int(logs[binlog.name]) - start) // MiB} MiB of binary log, and left {found - rows} of {rows} rows"
        )
        mysql.sql(mysql.source, "DROP TABLE bulk")

    def test_new_replica_starts_from_a_snapshot_and_catches_up(self, mysql: MySql, guides: Guides) -> None:
        def purge_first_log() -> bool:
            current = mysql.sql(mysql.source, "SHOW MASTER STATUS").split()[0]
            return "binlog.000001" not in mysql.sql(mysql.source, f"PURGE BINARY LOGS TO '{current}'; SHOW BINARY LOGS")

        # The first log of a source that has run for long has expired.
        mysql.sql(mysql.source, "FLUSH BINARY LOGS")
        mysql.await_replication(mysql.replica)
        mysql.box.wait("first binary log purged", purge_first_log, every=1)
        with Load(mysql, interval=1).running() as load:
            started = time.monotonic()
            guides.follow("mariadb", "Add a replica")
            mysql.await_replication("mysql-replica-1")
            seconds = time.monotonic() - started
        print(f"MariaDB: a cloned replica caught up {seconds:.0f} s after the snapshot, with {load.verify()} commits")
        mysql.await_replication("mysql-replica-1")
        assert mysql.checksums("mysql-replica-1") == mysql.checksums(mysql.source)
        assert "The volume is empty" not in mysql.box.kubectl("logs", "mysql-replica-1", "--all-containers")

    def test_replica_that_is_ahead_of_its_restored_source_never_becomes_ready_again(
        self, box: KubeCluster, mysql: MySql, guides: Guides
    ) -> None:
        def take(name: str, server: str) -> None:
            box.apply(volume_snapshot(name, f"data-{server}"))
            box.kubectl("wait", f"volumesnapshot/{name}", "--for=jsonpath={.status.readyToUse}=true", "--timeout=110s")

        take("earlier", mysql.source)
        mysql.sql(mysql.source, mysql.insert(1).format(number=2))
        mysql.await_replication(mysql.replica)
        take("later", mysql.replica)
        position = int(mysql.sql(mysql.replica, "SELECT @@gtid_slave_pos").rpartition("-")[2])
        split = MySql(box, "split")
        chart = ("split", REPOSITORY / "charts/curve-mariadb", "--set=image.registry=localhost,storage.size=2Gi")
        values = "--set=resources.requests.memory=128Mi,fromSnapshot.split-source-0=earlier,replicas="
        try:
            box.helm("install", *chart, f"{values}0")
            # The source's heartbeat passes the replica's position, so only their histories tell them apart.
            query = "SELECT @@gtid_binlog_pos"
            box.wait("source ahead", lambda: int(split.sql(split.source, query).rpartition("-")[2]) > position, 600, 2)
            box.helm("upgrade", *chart, f"{values}1,fromSnapshot.split-replica-0=later")
            status = r"SHOW SLAVE STATUS\G"
            box.wait("replica refused", lambda: "1236" in split.sql(split.replica, status, "--column-names"), 300, 2)
            box.wait("replica not ready", lambda: not Workload(box).ready(split.replica), every=2)
            time.sleep(15)
            assert "which is not in the master's binlog" in split.sql(split.replica, status, "--column-names")
            assert not Workload(box).ready(split.replica)
        finally:
            guides.follow("mariadb", "Uninstall", {"mysql": "split"})


@pytest.mark.slow
class TestPostgres:
    def test_one_command_and_the_metrics_show_roles_lag_and_lsn(self, postgres: Patroni, guides: Guides) -> None:
        assert_own_node_and_volume(postgres, 3)
        table = guides.follow("postgresql", "Verify")
        print(table)
        assert table.count("Leader") == 1 and table.count("Quorum Standby") == 2
        assert "Replay LSN" in table and "Lag" in table
        assert re.findall(r"failover_priority: (\d)", table) == ["1", "2", "3"]
        primary, standby = (postgres.metrics(name, 8008) for name in (postgres.primary(), postgres.standbys()[0]))
        assert sample(primary, "patroni_primary") == sample(standby, "patroni_quorum_standby") == 1
        assert sample(primary, "patroni_xlog_location") > 0 and sample(standby, "patroni_xlog_replayed_location") > 0

    def test_services_lead_to_the_primary_and_spread_over_the_standbys(self, postgres: Patroni) -> None:
        def count_connections(service: str) -> Counter[str]:
            return Counter(postgres.application_sql(service, "SELECT inet_server_addr();\n\\connect\n" * 30).split())

        assert count_connections("pg") == {postgres.address(postgres.primary()): 30}
        standbys = set(map(postgres.address, postgres.standbys()))
        postgres.box.wait("both standbys serve reads", lambda: standbys <= set(count_connections("pg-read")))
        reads = count_connections("pg-read")
        assert set(reads) == standbys
        print(f"PostgreSQL: the standbys received {' and '.join(map(str, reads.values()))} of 30 read connections")

    def test_two_standbys_share_the_reads_and_spare_the_primary(self, postgres: Patroni) -> None:
        # All nodes share this machine's cores, so the test counts the work of each server instead of timing it.
        read = "SELECT max(payload) FROM ledger"
        count = f"\\connect postgres\nSELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query = '{read}'"
        postgres.box.wait("both standbys serve reads", lambda: len(postgres.backends("pg-read")) == 2)
        postgres.application_sql("pg-read", f"{read};\n\\connect\n" * 100)
        shares = [int(postgres.sql(standby, count)) for standby in postgres.standbys()]
        # A fair random choice exceeds this limit in less than one of a million runs.
        assert sum(shares) == 100 and max(shares) <= 75

    def test_switchover_loses_nothing_and_runs_the_hook(self, postgres: Patroni, guides: Guides) -> None:
        former = postgres.primary()
        candidate = postgres.standbys()[0]
        with Load(postgres).running() as load:
            switch_over(postgres, guides, candidate)
        postgres.await_quorum()
        print(f"PostgreSQL: a switchover paused writes for {load.longest_pause():.1f} s; {load.verify()} commits kept")

        def roles() -> list[str]:
            return [Workload(postgres.box).run(name, "cat", "/tmp/role") for name in (former, candidate)]

        postgres.box.wait("hooks run", lambda: roles() == ["replica\n", "primary\n"], every=1)

    def test_standby_replaces_a_deleted_primary(self, postgres: Patroni) -> None:
        standbys = postgres.standbys()
        with Load(postgres).running() as load:
            Workload(postgres.box).delete(f"pod/{postgres.primary()}")
        # Priorities only break ties, and either standby may have received more WAL.
        assert postgres.primary() in standbys
        postgres.await_quorum()
        print(f"PostgreSQL: a deleted pod paused writes for {load.longest_pause():.1f} s; {load.verify()} commits kept")

    def test_upgrade_changes_the_settings_of_running_members(self, postgres: Patroni, guides: Guides) -> None:
        passwords = postgres.box.get("secret", "pg")["data"]
        guides.follow("postgresql", "Change settings")
        assert postgres.settings()["loop_wait"] == 4
        postgres.box.wait("parameter applied", lambda: postgres.sql("pg-0", "SHOW work_mem") == "16MB", every=2)
        assert postgres.box.get("secret", "pg")["data"] == passwords

    def test_new_release_is_restored_from_a_snapshot(self, postgres: Patroni, guides: Guides) -> None:
        try:
            with Load(postgres).running() as load:
                started = time.time()
                # The member pg-0 may be a standby, which must first receive these commits.
                load.verify("pg-0", before=started)
                guides.follow("postgresql", "Back up and restore", POSTGRES_VALUES)
            load.verify("restored-0", before=started)
            insert = postgres.insert(1).format(number=1) + " RETURNING line"
            postgres.box.wait("restored database writable", lambda: postgres.sql("restored-0", insert), every=2)
        finally:
            guides.follow("postgresql", "Uninstall", {"pg": "restored"})

    def test_commits_wait_before_the_first_standby_has_joined(self, box: KubeCluster, guides: Guides) -> None:
        box.provide_images(Patroni.image)
        # Only one member fits on the only node that is allowed.
        one_node = rf"members=2 --set 'nodeSelector.kubernetes\.io/hostname={box.nodes()[0].name}'"
        alone = Patroni(box, "alone")
        try:
            guides.follow("postgresql", replace={"pg": "alone", "=3": "=1", REGISTRY: f"{COMMON_VALUES},{one_node}"})
            box.wait("primary elected", alone.primary, every=1)
            Workload(box).run(alone.primary(), "sh", "-c", "psql -c 'CREATE TABLE early ()' > /dev/null 2>&1 &")
            waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            box.wait("commit waits for a standby", lambda: alone.sql(alone.primary(), waiting), every=1)
        finally:
            guides.follow("postgresql", "Uninstall", {"pg": "alone"})


def cut_power_under_load(
    installation: Installation,
    guides: Guides,
    mysql: MySql,
    postgres: Patroni,
    before_cut: Callable[[], None] = lambda: None,
) -> None:
    """Switch off the node of both primaries, and check that no commit is lost. `before_cut` runs under the load."""
    box = mysql.box
    lost = box.node(mysql.nodes()[mysql.source])
    survivor = next(node.name for node in box.nodes() if node.name != lost.name)
    (former,) = [name for name, node in postgres.nodes().items() if node == lost.name]
    if postgres.primary() != former:
        switch_over(postgres, guides, former)
    postgres.await_quorum()
    box.wait("Curve healthy", installation.healthy, 180)

    mysql_load = Load(mysql, interval=0.1)
    postgres_load = Load(postgres, interval=0.1)
    try:
        with mysql_load.running(survivor), postgres_load.running(survivor):
            postgres_load.await_service(time.time(), count=200)
            before_cut()
            cut = time.time()
            lost.stop()
            off = time.time()
            postgres_seconds = postgres_load.await_service(off) - cut
            lock = postgres.annotations()
            assert lock["leader"] != former
            assert postgres.backends("pg") == {postgres.address(lock["leader"])}
            mysql_seconds = mysql_load.await_service(off) - cut
            (standby,) = set(postgres.standbys()) - {former}
            readers = {postgres.address(standby)}
            box.wait("only the live standby serves reads", lambda: postgres.backends("pg-read") == readers, every=1)
        assert mysql.nodes()[mysql.source] != lost.name
        # Check before the node returns, so that its disks cannot help.
        mysql_commits, postgres_commits = mysql_load.verify(), postgres_load.verify(lock["leader"], standby)
    finally:
        lost.start()
        box.wait("Curve healthy again", installation.healthy, 300, every=2, extend=True)
        box.wait("driver ready again", installation.driver_ready, 300, every=2, extend=True)
    postgres.await_quorum()
    postgres_load.verify(former)

    detected = datetime.fromisoformat(lock["acquireTime"]).timestamp() - cut
    print(f"MariaDB: service {mysql_seconds:.1f} s after the power cut; all {mysql_commits} commits kept")
    print(
        f"PostgreSQL: failover {detected:.1f} s and service {postgres_seconds:.1f} s after the power cut (CLup's "
        f"10/10/2/5 probes need up to 50 s to detect it); all {postgres_commits} commits kept"
    )


@pytest.mark.slow
class TestPowerCut:
    def test_no_acknowledged_commit_is_lost_with_the_node_of_both_primaries(
        self, installation: Installation, guides: Guides, mysql: MySql, postgres: Patroni
    ) -> None:
        cut_power_under_load(installation, guides, mysql, postgres)
