"""Run real S3 servers."""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.testcluster.paths import ClusterPaths
from tests.integration.fs.cluster import KEYS, until
from tests.support.ports import free_ports


@contextmanager
def s3_server(directory: Path, port: int = 0) -> Iterator[str]:
    """Yield the endpoint of a server that accepts `KEYS`. The bucket `bucket` is stored in `directory / "bucket"`."""
    (directory / "bucket").mkdir(parents=True, exist_ok=True)
    with socket.create_server(("127.0.0.1", port)) as free:
        port = free.getsockname()[1]
    command = [ClusterPaths.default().bin / "versitygw", "--port", f"127.0.0.1:{port}", "--quiet"]
    command += ["--access", KEYS["AWS_ACCESS_KEY_ID"], "--secret", KEYS["AWS_SECRET_ACCESS_KEY"], "posix", directory]

    def listens() -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    # The server must outlive Ctrl-C, or the cleanup of a test would wait forever for its mounts.
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True) as server:
        try:
            until(listens)
            yield f"http://127.0.0.1:{port}"
        finally:
            server.kill()


@contextmanager
def versioning_s3_server(directory: Path) -> Iterator[str]:
    """Yield the endpoint of a server that accepts `KEYS`, has no bucket yet, and records when versions were written.

    The server of `s3_server` has versions too, but reports the wrong times for them.
    """
    names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = [ClusterPaths.default().bin / "weed", "server", "-s3", "-ip=127.0.0.1", f"-dir={directory}"]
    command += ["-master.peers=none", "-master.volumeSizeLimitMB=16", "-volume.max=20", "-volume.minFreeSpace=0"]
    command += ["-s3.port.iceberg=0", *(f"-{name}={port}" for name, port in ports.items())]

    def listens() -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", ports["s3.port"])) == 0

    with subprocess.Popen(
        command, env=os.environ | KEYS, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT
    ) as server:
        try:
            until(listens)
            yield f"http://127.0.0.1:{ports['s3.port']}"
        finally:
            server.kill()
