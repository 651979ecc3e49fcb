"""Measure how long the schedulers block the event loop of an MDS with 1,000 disks.

The MDS is real, and the disks are simulated. All figures are CPU time.
"""

import argparse
import random

from bench.scale.report import Report
from curve_storage.system.collector_pauses import limit_pauses
from testkit.mds.simulated_disks import Layout, SimulatedPool

MAX_LAG_MS = 200


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--disks", type=int, default=1000, help="number of disks after a growth by a tenth")
    parser.add_argument("--zones", type=int, default=4, help="number of zones, of which one fails")
    parser.add_argument("--rounds", type=int, default=6, help="runs of the schedulers in each situation")


async def run(arguments: argparse.Namespace, report: Report) -> None:
    # The MDS does this too when it starts.
    limit_pauses()
    rng = random.Random(1)
    cluster = SimulatedPool()
    layout: Layout = [
        (f"zone-{number % arguments.zones}", rng.choice((50, 100, 200, 400))) for number in range(arguments.disks)
    ]

    async def measure(situation: str) -> None:
        cluster.longest_run = cluster.longest_part = 0.0
        for _ in range(arguments.rounds):
            await cluster.round()
        report.figure(f"{situation}: longest run", 1000 * cluster.longest_run, "ms")
        report.figure(f"{situation}: longest lag", 1000 * cluster.longest_part, "ms", at_most=MAX_LAG_MS)

    first = arguments.disks * 9 // 10
    await cluster.term.start(background=False)
    await cluster.add(layout[:first])
    await cluster.term.pool_creation.create_pool("default")
    await measure("new pool")
    await cluster.add(layout[first:])
    await measure("disks added")
    await measure("balancing")
    report.figure("copysets", cluster.pool.copysets)
    chunkservers = cluster.context.tables.chunkservers.values()
    cluster.stop({each.id for each in chunkservers if each.zone == "zone-0"})
    await measure("one zone down")
    cluster.clock.advance(cluster.context.config.heartbeat.offline_after)
    await measure("rebuilding that zone")
    steps = cluster.context.operations.steps().values()
    report.figure("replicas that are being rebuilt", sum(step.scheduler == "recover" for step in steps))
