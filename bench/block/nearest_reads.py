"""Measure how much of what a volume reads leaves its node, with three nodes and links of 200 Mbit/s. Requires root.

Each node is a network namespace with one chunkserver. The traffic is everything that the volume's node receives from
the others, with packet headers and heartbeats. The exit status is 1 if it reaches 5% of the bytes read in any job.
"""

import argparse
import json
import signal
import sys
from pathlib import Path

from curve_storage.playground.layout import MDS_COUNT, SERVER_ON_NODE
from curve_storage.playground.state import Place
from curve_storage.units import GiB, MiB
from testkit import sandbox
from testkit.playground import network
from testkit.playground.cluster import benchmark_cluster, mark_of, progress, require, workspace
from testkit.testcluster.command import run

LINK_KILOBITS = 200_000
MAX_REMOTE_SHARE = 0.05
_SEGMENTS = 7
_BYTES_PER_SEGMENT = 8 * MiB
"""The jobs use the start of each segment, so that they reach copysets with different leaders."""
_JOBS = {
    "1 MiB reads, depth 8": ("--rw=read", "--bs=1M", "--iodepth=8"),
    "4 KiB random reads, depth 32": ("--rw=randread", "--bs=4k", "--iodepth=32"),
    "16 KiB random reads, depth 1": ("--rw=randread", "--bs=16k", "--iodepth=1"),
}


def _run_fio(device: str, *options: str) -> int:
    """Run a job over the used part of the volume, and return the bytes that it has read."""
    common = (
        "--name=job", f"--filename={device}", "--direct=1", "--ioengine=libaio", "--output-format=json",
        "--zonemode=strided", f"--zonesize={_BYTES_PER_SEGMENT}", f"--zoneskip={GiB - _BYTES_PER_SEGMENT}",
    )  # fmt: skip
    (job,) = json.loads(run(["fio", *common, *options], timeout=300))["jobs"]
    return int(job["read"]["io_bytes"])


def _count_received_bytes(node: network.Endpoint) -> int:
    (link,) = json.loads(node.run_inside("ip", "-json", "-stats", "link", "show", "eth0"))
    return int(link["stats64"]["rx"]["bytes"])


def _place_processes(nodes: list[network.Endpoint]) -> dict[str, Place]:
    places = {f"chunkserver{n}": Place(node.address, str(node.file)) for n, node in enumerate(nodes, 1)}
    places |= dict.fromkeys(("keeper", "volumehost"), places[f"chunkserver{SERVER_ON_NODE}"])
    control_plane = ("etcd", *(f"mds{n}" for n in range(1, MDS_COUNT + 1)))
    return places | dict.fromkeys(control_plane, Place(network.HUB_ADDRESS))


def _measure(directory: Path, runtime: int) -> bool:
    """Print the share of each job, and return whether all meet the goal. This runs in the sandbox."""
    sandbox.inside()
    network.create_bridge()
    nodes = list(network.create_endpoints(["node1", "node2", "node3"], directory / "namespaces").values())
    for node in nodes:
        network.slow(node, LINK_KILOBITS)
    own_node = nodes[SERVER_ON_NODE - 1]
    shares = []
    places = _place_processes(nodes)
    with benchmark_cluster(
        directory, progress(), disk_size=8 * GiB, sparse=True, log_size=256 * MiB, places=places
    ) as cluster:
        device = cluster.attach("fuse", _SEGMENTS)
        _run_fio(device, "--rw=write", "--bs=1M", f"--io_size={_SEGMENTS * _BYTES_PER_SEGMENT}")
        for name, options in _JOBS.items():
            before = _count_received_bytes(own_node)
            read_bytes = _run_fio(device, *options, "--time_based", f"--runtime={runtime}")
            shares.append((_count_received_bytes(own_node) - before) / read_bytes)
            print(f"{name}: {read_bytes / MiB:.0f} MiB read, {shares[-1]:.1%} from other nodes", flush=True)
    return max(shares) < MAX_REMOTE_SHARE


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.block.nearest_reads", description=__doc__)
    parser.add_argument("--runtime", type=int, default=10, help="seconds per job")
    parser.add_argument("--dir", type=Path, help="directory for the cluster's data")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside is not None:
        sys.exit(not _measure(options.inside, options.runtime))
    require("fio", "ip", "tc", "nsenter", "unshare")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with workspace(options.dir, progress()) as directory:
        arguments = ["-m", "bench.block.nearest_reads", f"--inside={directory}", f"--runtime={options.runtime}"]
        try:
            sandbox.run_inside(arguments, mark=mark_of(directory), timeout=600 + len(_JOBS) * options.runtime)
        except RuntimeError as error:
            sys.exit(f"bench: {error}")


if __name__ == "__main__":
    main()
