"""A database that commits five times a second, and logs each acknowledged commit on the disk of its node."""

from dataclasses import dataclass

from testkit.installation.install import XFS_CLASS
from testkit.installation.workload import claim, stateful_set
from testkit.testcluster.cluster import KubeCluster

NAME = "ledger"
_PROGRAM = """
import sqlite3, time
log = open("/log/commits", "a", 1)
database = sqlite3.connect("/data/ledger", isolation_level=None)
database.executescript("pragma journal_mode=wal; pragma synchronous=full; create table if not exists t(n integer primary key)")
while True:
    number = database.execute("insert into t values (null)").lastrowid
    log.write(f"{time.time()} {number}\\n")
    time.sleep(0.2)
"""  # noqa: E501


@dataclass(frozen=True, order=True)
class Commit:
    """An acknowledged commit. `number` is that of its row, so it repeats only if an earlier commit was lost."""

    time: float
    number: int
    node: str


class Ledger:
    """SQLite in a StatefulSet of the default namespace. Its commits can be read even while their node is off."""

    def __init__(self, box: KubeCluster) -> None:
        self._box = box
        self._logs = {node.name: node.data / "curve" / NAME / "commits" for node in box.nodes()}

    def start(self, node: str) -> None:
        """Start the database, preferably on `node`, and wait for its first commit there."""
        for log in self._logs.values():
            log.unlink(missing_ok=True)
        manifest = stateful_set(NAME, claim("data", storage_class=XFS_CLASS))
        spec = manifest["spec"]["template"]["spec"]
        (container,) = spec["containers"]
        container["command"] = ["python3", "-c", _PROGRAM]
        container["volumeMounts"].append({"name": "log", "mountPath": "/log"})
        spec["volumes"] = [{"name": "log", "hostPath": {"path": f"/var/lib/curve/{NAME}", "type": "DirectoryOrCreate"}}]
        there = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
        preferred = [{"weight": 100, "preference": there}]
        spec["affinity"] = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}
        self._box.apply(manifest)
        self._box.wait(f"the database commits on {node}", lambda: any(c.node == node for c in self.commits()), 300)

    def commits(self) -> list[Commit]:
        """Return the commits of all nodes, the oldest first."""
        found = []
        for node, log in self._logs.items():
            # The last line may be incomplete.
            for line in log.read_text().split("\n")[:-1] if log.exists() else ():
                time, number = line.split()
                found.append(Commit(float(time), int(number), node))
        return sorted(found)
