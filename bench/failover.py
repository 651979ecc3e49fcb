"""Measure how long a database stops when its node loses power, on the cluster from `make up COMPILED=1 DISK_GIB=6`.

The time runs from the power loss to the first commit on another node. Unlike `e2e/tests/test_incidents.py`, this runs
neither `doctor` nor the dashboard meanwhile, because all nodes share the machine's CPUs with them. It deletes the pods
and PVCs of the default namespace. Requires root.
"""

import argparse
import os
import sys
import time
from itertools import pairwise

from testkit.installation.install import Installation
from testkit.installation.ledger import Ledger
from testkit.installation.workload import Workload
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.progress import Progress

GOAL_SECONDS = 30.0
TIMEOUT = 300.0


def measure_failover(cluster: KubeCluster, ledger: Ledger) -> float:
    """Power off the database's node, start it again after the database has moved, and return the seconds between."""
    node = cluster.node(ledger.commits()[-1].node)
    off = time.time()
    node.stop()
    try:
        cluster.wait("the database moves", lambda: ledger.commits()[-1].node != node.name, TIMEOUT, every=1)
    finally:
        node.start()
    return next(each.time for each in ledger.commits() if each.time > off and each.node != node.name) - off


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.failover", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="number of power losses")
    parser.add_argument("--settle", type=float, default=60.0, help="seconds to wait before each one")
    options = parser.parse_args()
    cluster = KubeCluster()
    if not cluster.running():
        sys.exit("bench: the test cluster is not running; start it with `make up COMPILED=1 DISK_GIB=6`")
    installation = Installation(cluster, Progress())
    ledger = Ledger(cluster)
    Workload(cluster).remove_all()
    try:
        ledger.start(cluster.nodes()[0].name)
        for _ in range(options.rounds):
            cluster.wait("CurveCluster healthy", installation.healthy, TIMEOUT, every=2)
            time.sleep(options.settle)
            load = os.getloadavg()[0]
            seconds = measure_failover(cluster, ledger)
            verdict = "met" if seconds <= GOAL_SECONDS else "MISSED"
            print(f"Failover: {seconds:.1f} s at a load of {load:.1f}; goal: at most {GOAL_SECONDS:.0f} s, {verdict}")
        if not all(a.number < b.number for a, b in pairwise(ledger.commits())):
            sys.exit("bench: an acknowledged commit was lost")
    finally:
        Workload(cluster).remove_all()


if __name__ == "__main__":
    main()
