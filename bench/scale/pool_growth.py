"""Three disks that are 75% full grow to 100 of mixed sizes, and the pool is filled.

The MDS is real, and the disks are simulated. The pool counts as full at the first write that would have to wait.
"""

import argparse
import random

from bench.scale.report import Report
from testkit.mds.simulated_disks import SimulatedPool, nodes

SIZES = (1, 2, 4, 8)
"""The sizes of the added disks, in units. The first three disks have two units."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--disks", type=int, default=100, help="number of disks after the growth")
    parser.add_argument("--unit", type=int, default=50, help="size of the smallest disk in GiB")
    parser.add_argument("--zones", type=int, default=0, help="number of zones; by default, each disk has its own")
    parser.add_argument("--seed", type=int, default=1)


async def run(arguments: argparse.Namespace, report: Report) -> None:
    rng = random.Random(arguments.seed)
    units = [2, 2, 2, *(rng.choice(SIZES) for _ in range(arguments.disks - 3))]
    layout = nodes(0, (each * arguments.unit for each in units))
    if arguments.zones:
        layout = [(f"rack-{number % arguments.zones}", size) for number, (_, size) in enumerate(layout)]
    cluster = SimulatedPool(arguments.seed)
    await cluster.start(layout[:3])
    await cluster.fill(0.75)
    await cluster.add(layout[3:])
    await cluster.settle()
    disks = cluster.disks.values()
    report.figure("copysets after the growth", cluster.pool.copysets)
    report.check("all disks have copysets", all(disk.replicas for disk in disks))
    report.figure("fullest disk after the growth", 100 * max(disk.used / disk.capacity for disk in disks), "%")
    report.figure("lowest scatter width", min(map(cluster.context.tables.scatter_width, cluster.disks)))
    moved = cluster.moved
    filled = await cluster.fill()
    report.figure("part of the reported capacity that was filled", 100 * filled, "%", at_least=95)
    report.check("all disks hold data", all(disk.used for disk in disks))
    report.figure(
        "part of the stored data that was moved meanwhile", 100 * (cluster.moved - moved) / (3 * cluster.written), "%"
    )
    report.figure("longest run of the schedulers: CPU time", 1000 * cluster.longest_run, "ms")
