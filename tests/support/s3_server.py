"""Run a real S3 server that keeps each object as a file."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.testcluster.paths import ClusterPaths
from tests.integration.fs.cluster import KEYS, until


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
