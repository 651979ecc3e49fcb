"""Access the servers of a database in kubectl's namespace, as an administrator and as an application."""

import json
from abc import ABC, abstractmethod
from typing import Any

from testkit.testcluster import pods
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images import dockerfile

LEDGER = """CREATE TABLE ledger (
    number BIGINT, line INT, payload TEXT, written TIMESTAMP(6) DEFAULT CURRENT_TIMESTAMP(6), PRIMARY KEY (number, line)
)"""


class Database(ABC):
    """A replicated database whose user and database for applications are named `app`."""

    title: str
    image: dockerfile.Target
    client: tuple[str, ...]
    """The command-line client. It prints tab-separated rows, and exits on the first error."""
    password_variable: str
    user_option: str

    def __init__(self, box: KubeCluster, name: str) -> None:
        self.box = box
        self.name = name
        self.write_service = name
        self.password = {"name": name, "key": "app-password"}

    @abstractmethod
    def insert(self, rows: int) -> str:
        """Return a statement that adds rows to `ledger`, with the placeholder `{number}`."""

    def servers(self) -> dict[str, Any]:
        """Return the pods of the servers by name."""
        return {
            pod["metadata"]["name"]: pod
            for pod in self.box.get("pods")["items"]
            if pod["metadata"].get("labels", {}).get("app.kubernetes.io/instance") == self.name
            and pod["spec"]["restartPolicy"] == "Always"
        }

    def nodes(self) -> dict[str, str]:
        """Return the node of each server."""
        return {name: pod["spec"].get("nodeName", "") for name, pod in self.servers().items()}

    def await_ready(self) -> None:
        self.box.wait(f"{self.title} ready", lambda: all(map(pods.is_ready, self.servers().values())), 300, every=1)

    def sql(self, server: str, statements: str, *options: str) -> str:
        """Run statements as the administrator in a server's pod."""
        return self.box.exec_with_input(server, [*self.client, *options], statements).strip()

    def application_sql(self, service: str, statements: str) -> str:
        """Run statements as `app` through a Service."""
        command = self.client_command(service)
        return self.box.exec_with_input(self.client_pod(), command, statements).strip()

    def create_ledger(self) -> None:
        self.box.wait("write Service", lambda: self.application_sql(self.write_service, "SELECT 1"), every=1)
        self.application_sql(self.write_service, LEDGER)

    def client_command(self, service: str) -> list[str]:
        # Using the address keeps the failover of the cluster's DNS servers out of the measurements.
        address = self.box.get("service", service)["spec"]["clusterIP"]
        return [*self.client, f"--host={address}", f"{self.user_option}=app"]

    def client_pod(self, node: str = "") -> str:
        """Return the name of a pod that has the client and the password of `app`, and start it if necessary."""
        name = f"client-{self.name}-{node or 'anywhere'}"
        if all(pod["metadata"]["name"] != name for pod in self.box.get("pods")["items"]):
            environment = [
                {"name": self.password_variable, "valueFrom": {"secretKeyRef": self.password}},
                {"name": "PGCONNECT_TIMEOUT", "value": "2"},
            ]
            container = {"name": "client", "image": self.image.reference, "command": ["sleep", "infinity"]}
            containers = [{**container, "env": environment}]
            spec = {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": containers}
            self.box.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
        self.box.wait(f"{name} ready", lambda: pods.is_ready(self.box.get("pod", name)))
        return name

    def metrics(self, server: str, port: int) -> dict[str, float]:
        """Return a server's samples. Each key is a metric's name, followed by its labels if it has any."""
        # A NetworkPolicy keeps the API server's proxy from this port.
        script = (
            f"import urllib.request; print(urllib.request.urlopen('http://127.0.0.1:{port}/metrics').read().decode())"
        )
        text = self.box.exec_with_input(server, ["python3", "-"], script)
        samples = (line.rpartition(" ") for line in text.splitlines() if line and not line.startswith("#"))
        return {name: float(value) for name, _, value in samples}


class MySql(Database):
    """A release of curve-mariadb."""

    title = "MariaDB"
    image = dockerfile.MARIADB
    client = ("mariadb", "--batch", "--skip-column-names", "--unbuffered", "--connect-timeout=2", "--database=app")
    password_variable = "MYSQL_PWD"
    user_option = "--user"

    def __init__(self, box: KubeCluster, name: str) -> None:
        super().__init__(box, name)
        self.write_service = f"{name}-source"
        self.source = f"{name}-source-0"
        self.replica = f"{name}-replica-0"

    def client_command(self, service: str) -> list[str]:
        # No certificate names the address of a Service.
        return [*super().client_command(service), "--skip-ssl-verify-server-cert"]

    def insert(self, rows: int) -> str:
        return f"INSERT INTO ledger (number, line, payload) SELECT {{number}}, seq, md5(seq) FROM seq_1_to_{rows}"

    def await_replication(self, replica: str) -> None:
        """Wait until a replica has applied everything that the source has committed so far."""
        position = self.sql(self.source, "SELECT @@gtid_binlog_pos")
        query = f"SELECT MASTER_GTID_WAIT('{position}', 10)"
        self.box.wait(f"{replica} caught up", lambda: self.sql(replica, query) == "0", 180)

    def checksums(self, server: str) -> str:
        """Return the definition and the checksum of every table in `app`."""
        tables = self.sql(server, "SHOW TABLES").split()
        return self.sql(server, "".join(f"SHOW CREATE TABLE {table}; CHECKSUM TABLE {table};" for table in tables))


class Postgres(Database):
    """PostgreSQL servers under any operator."""

    title = "PostgreSQL"
    image = dockerfile.POSTGRES
    client = ("psql", "-XAtq", "--field-separator=\t", "--set=ON_ERROR_STOP=1", "--dbname=app")
    password_variable = "PGPASSWORD"
    user_option = "--username"

    def insert(self, rows: int) -> str:
        return f"INSERT INTO ledger SELECT {{number}}, n, md5(n::text) FROM generate_series(1, {rows}) n"


class Patroni(Postgres):
    """A release of curve-postgres."""

    def annotations(self, suffix: str = "") -> dict[str, str]:
        """Return the state that Patroni stores in one of its Endpoints objects. The default is the leader lock."""
        return dict(self.box.get("endpoints", self.name + suffix)["metadata"].get("annotations", {}))

    def primary(self) -> str:
        return self.annotations().get("leader", "")

    def standbys(self) -> list[str]:
        return sorted(self.servers().keys() - {self.primary()})

    def settings(self) -> dict[str, Any]:
        return dict(json.loads(self.annotations("-config")["config"]))

    def backends(self, service: str) -> set[str]:
        """Return the addresses to which kube-proxy sends the connections of a Service."""
        slices = self.box.get("endpointslices", "-l", f"kubernetes.io/service-name={service}")["items"]
        endpoints = [endpoint for each in slices for endpoint in each["endpoints"] or []]
        return {endpoint["addresses"][0] for endpoint in endpoints if endpoint["conditions"]["ready"]}

    def address(self, server: str) -> str:
        return str(self.servers()[server]["status"]["podIP"])

    def await_quorum(self) -> None:
        """Wait until both standbys stream from the primary and may be promoted."""

        def is_complete() -> bool:
            states = self.sql(self.primary(), "SELECT state, sync_state FROM pg_stat_replication").split()
            voters = self.annotations("-sync").get("sync_standby", "").split(",")
            return states == ["streaming", "quorum"] * 2 and len(voters) == 2

        self.box.wait("two standbys in the quorum", is_complete, 300, every=3)
        self.await_ready()
