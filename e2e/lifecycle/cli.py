"""Run the lifecycle test (`make lifecycle`).

The exit status is 1 if data was lost, a scenario did not complete without intervention, or an I/O stall exceeded its
goal.
"""

import argparse
import sys
from contextlib import nullcontext

from curve_storage.errors import CurveError, FailedPrecondition
from e2e.lifecycle import cpu_priority, run
from e2e.lifecycle.installation import REQUIRED_DISK_SPACE, LifecycleInstallation
from e2e.lifecycle.scenarios import SCENARIOS, Scenario
from testkit.installation.install import Installation
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.host import cgroups
from testkit.testcluster.progress import Progress


def _event(name: str) -> Scenario:
    known = {event.name: event for event in SCENARIOS}
    if name not in known:
        raise argparse.ArgumentTypeError(f"no event is called {name}: there are {', '.join(known)}")
    return known[name]


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog="python -m e2e.lifecycle", description=__doc__)
    names = ", ".join(event.name for event in SCENARIOS)
    made.add_argument(
        "events", nargs="*", type=_event, metavar="EVENT", help=f"scenarios to run (default: all): {names}"
    )
    made.add_argument(
        "--keep", action="store_true", help="keep the test cluster running; it is always kept after a failure"
    )
    made.add_argument("--again", action="store_true", help="reuse the test cluster of an earlier run")
    made.add_argument("--crowded", action="store_true", help="do not give the storage daemons CPU priority")
    return made


def main() -> None:
    given = parser().parse_args()
    chosen = list(given.events or SCENARIOS)
    if not given.again and chosen[0] is not SCENARIOS[0]:
        # The first scenario grows the cluster to the three nodes that all others need.
        chosen.insert(0, SCENARIOS[0])
    progress = Progress()
    box = KubeCluster(progress=progress)
    rows: list[run.Row] = []
    try:
        if box.running() and not given.again:
            raise FailedPrecondition(
                "a test cluster is already running",
                where="lifecycle test",
                todo="Run `make down` first: the lifecycle test needs a new cluster.",
            )
        if not box.running():
            box.up(extra_space=REQUIRED_DISK_SPACE, stopped_nodes=2)
        # Prioritize the cluster over kubectl and helm, which in production do not compete for the nodes' CPUs.
        cgroups.raise_cpu_weight()
        site = (
            LifecycleInstallation.from_existing
            if Installation(box, progress).exists()
            else LifecycleInstallation.install_single_node
        )(box, progress)
        site.open()
        try:
            with nullcontext() if given.crowded else cpu_priority.prioritize_io_path():
                for event in chosen:
                    rows.append(run.run_scenario(site, event, progress))
            site.loads.read_all_again()
            site.check_stores()
        finally:
            print("", run.head(site.loads.kinds), *map(run.line, rows), sep="\n")
        print(run.summary(site))
        if not (given.keep or given.again):
            box.down()
    except (CurveError, AssertionError) as error:
        sys.exit(f"lifecycle test failed: {error}\nThe test cluster is kept for inspection; `make down` removes it.")
    sys.exit(any(row.missed for row in rows))
