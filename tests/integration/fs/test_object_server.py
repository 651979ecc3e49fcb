"""Test a file system whose data is stored by an object server on a local disk."""

import errno
import random
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from curve_storage.units import MiB
from tests.integration.fs.cluster import FsPlayground, until
from tests.integration.fs.test_crashes import load

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600)]


class Server:
    """An object server process that stores objects in a local directory."""

    def __init__(self, files: FsPlayground, folder: Path) -> None:
        self.data = folder / "data"
        self._config = folder / "objectserver.yaml"
        self.data.mkdir()
        with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
            listen, self._http = (f"127.0.0.1:{each.getsockname()[1]}" for each in (one, other))
        self.location = f"curve://{listen}"
        like = yaml.safe_load(next(files.playground.directory.rglob("metaserver1*.yaml")).read_text())
        config = {"data": str(self.data), "listen": listen, "http": self._http}
        self._config.write_text(yaml.safe_dump(config | {key: like.get(key) for key in ("tls", "keyring")}))

    def start(self) -> None:
        command = [sys.executable, "-m", "curve_storage.fs.objectserver.main", "--config", str(self._config)]
        self.process = subprocess.Popen(command)
        until(lambda: self.page("readyz") is not None or self.process.poll() is not None)
        assert self.process.poll() is None

    def page(self, name: str) -> str | None:
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"http://{self._http}/{name}"
            ) as got:
                return str(got.read().decode())
        except OSError:
            return None

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


@pytest.fixture
def server(files: FsPlayground, tmp_path: Path) -> Iterator[Server]:
    made = Server(files, tmp_path)
    made.start()
    yield made
    made.process.terminate()
    assert made.process.wait(60) == 0


@pytest.mark.slow
def test_workload_is_unaffected_by_sigkill_of_object_server(
    files: FsPlayground, server: Server, tmp_path: Path
) -> None:
    with files.made("served", server.location) as mounted:
        with load(mounted, tmp_path, "kill -9 of the object server") as running:
            for number in range(4):
                server.kill()
                if number == 1:
                    files.kill(files.data_process(mounted.one))
                # Restart the server with an empty data directory first, as if its disk were not mounted.
                if number == 2:
                    away = server.data.rename(tmp_path / "away")
                    server.data.mkdir()
                    server.start()
                    until(lambda: "does not find this file system" in files.mount_at(mounted.other).message)
                    server.kill()
                    server.data.rmdir()
                    away.rename(server.data)
                server.start()
                running.goes_on()
            files.curve("fs", "fsck", "served", "--data")
        assert list(server.data.glob("*/*/*")) and "curve_objectserver_disk_free_bytes" in str(server.page("metrics"))
    files.curve("fs", "delete", "served", "--yes")
    assert not list(server.data.iterdir())


def test_full_object_server_disk_returns_enospc_and_keeps_existing_data(files: FsPlayground, server: Server) -> None:
    data = random.Random(1).randbytes(5 * MiB)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "small", server.data], check=True)
    try:
        with files.made("small", server.location) as mounted:
            (mounted.one / "first").write_bytes(data)
            with pytest.raises(OSError) as raised:
                (mounted.one / "second").write_bytes(data)
            assert raised.value.errno == errno.ENOSPC
            assert (mounted.other / "first").read_bytes() == data
            # If the worker has already reported the disk's size, the writes were synchronous and filled the disk.
            (mounted.one / "second").unlink()
            (mounted.other / "third").write_bytes(data[: 2 * MiB])
    finally:
        subprocess.run(["umount", "--lazy", server.data], check=True)
