"""Run PostgreSQL with its data and its log on two volumes, and replicate them, for a benchmark and a test."""

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from curve_storage.cli.commands.backup import connect_service
from curve_storage.proto import replications_pb2 as pb
from testkit.databases.postgresql import AS_POSTGRES, postgres_server, program
from testkit.databases.xfs import mount_xfs
from testkit.playground.cluster import BenchmarkCluster
from testkit.sandbox import command

NAME = "database"
VOLUMES = ("/data", "/log")
_TIMEOUT_SECONDS = 600


def mount_point(directory: Path, volume: str) -> Path:
    return directory / volume.strip("/") / "xfs"


def create_database(cluster: BenchmarkCluster, directory: Path, gib: int, scale: int, cleanup: ExitStack) -> Path:
    """Create and mount the volumes, fill the tables of pgbench, and return the data directory."""
    for volume in VOLUMES:
        (parent := mount_point(directory, volume).parent).mkdir()
        shutil.chown(mount_xfs(cluster.attach("fuse", gib, volume), parent, cleanup), "postgres")
    data, log = (mount_point(directory, volume) / "postgres" for volume in VOLUMES)
    options = ["--no-sync", "--data-checksums", "--auth=trust", "--no-locale", f"--waldir={log}"]
    command([*AS_POSTGRES, str(program("initdb")), *options, str(data)], timeout=_TIMEOUT_SECONDS)
    with (data / "postgresql.conf").open("a") as settings:
        settings.write(f"max_wal_size = {256 * gib}MB\n")
    with postgres_server(data) as client:
        client("pgbench", "--initialize", f"--scale={scale}", "--quiet")
    command(["sync", "--file-system", str(data), str(log)], timeout=_TIMEOUT_SECONDS)
    return data


def get_status(cluster: BenchmarkCluster) -> pb.Replication:
    async def get() -> pb.Replication:
        async with connect_service(cluster.playground.layout().client_file) as client:
            status: pb.Replication = await client.replications.Get(pb.ReplicationRef(name=NAME))
            return status

    return asyncio.run(get())


def wait_for(cluster: BenchmarkCluster, condition: Callable[[pb.Replication], object]) -> pb.Replication:
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while not condition(status := get_status(cluster)):
        if time.monotonic() > deadline:
            raise RuntimeError(f"the replication makes no progress: {status}")
        time.sleep(0.5)
    return status


def replicate(primary: BenchmarkCluster, standby: BenchmarkCluster, interval: int) -> None:
    """Create the replication at both sites, and wait for the first copy."""
    standby.curve("replication", "create", NAME, "--standby", f"--interval={interval}")
    primary.curve("replication", "create", NAME, *VOLUMES, f"--interval={interval}")
    wait_for(standby, lambda status: status.last_point.snapshot)
