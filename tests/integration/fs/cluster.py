"""Harness for running file system tests on a playground."""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from curve_storage.cli.connect import call_volume_host
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle, partitions
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import identity, kill
from curve_storage.proto import filesystems_pb2
from curve_storage.proto import volumehost_pb2 as pb
from testkit.playground.fs_cluster import on_cluster, read_metric
from tests.support.waiting import WaitTimeout

UP_TIMEOUT = 120.0
TIMEOUT = 90.0
LOG_SIZE = 64 << 20
KEYS = {"AWS_ACCESS_KEY_ID": "tester", "AWS_SECRET_ACCESS_KEY": "not-so-secret"}
METASERVERS = ("metaserver1", "metaserver2", "metaserver3")


def until(condition: Callable[[], Any], seconds: float = TIMEOUT, error: type[Exception] = WaitTimeout) -> Any:
    """Wait for a process or mount to reach a state, and return the condition's value."""
    deadline = time.monotonic() + seconds
    while not (found := condition()):
        if time.monotonic() >= deadline:
            raise error(f"not within {seconds:g} s")
        time.sleep(0.05)
    return found


def until_data(condition: Callable[[], Any], seconds: float = TIMEOUT) -> Any:
    """Wait for the contents or attributes of files. Unlike with `until`, a test that fails here is not retried."""
    return until(condition, seconds, AssertionError)


@dataclass(frozen=True)
class MountedFilesystem:
    """A file system with two mounts, `one` and `other`, each served by its own data process."""

    name: str
    one: Path
    other: Path
    objects: Path


class FsPlayground:
    """A running playground with helpers to create and mount file systems and to kill processes."""

    def __init__(self, playground: Playground, directory: Path) -> None:
        self.playground = playground
        self.folder = directory

    def curve(
        self, *arguments: object, status: int = 0, environment: Mapping[str, str] = {}
    ) -> subprocess.CompletedProcess[str]:
        layout = self.playground.layout()
        places = {"CURVE_CLIENT_CONFIG": str(layout.client_file), "CURVE_VOLUMEHOST": str(layout.host_socket)}
        command = [sys.executable, "-m", "curve_storage.cli.main", *map(str, arguments)]
        done = subprocess.run(
            command, env={**os.environ, **places, **environment}, capture_output=True, text=True, timeout=150
        )
        assert done.returncode == status and "Traceback" not in done.stderr, done.stderr
        return done

    def data(self, *arguments: object) -> Any:
        return json.loads(self.curve(*arguments, "-o", "json").stdout)

    def host(self, method: str, request: Any) -> Any:
        socket = self.playground.layout().host_socket
        return call_volume_host(socket, lambda host: getattr(host, method)(request), TIMEOUT)

    def on_cluster(self, work: Callable[[Cluster], Any]) -> Any:
        return on_cluster(self.playground.layout(), work)

    def mount_at(self, path: Path) -> pb.Mount | None:
        return next((one for one in self.host("ListMounts", pb.ListRequest()).mounts if one.path == str(path)), None)

    def data_process(self, path: Path) -> int:
        """Wait until the mount is healthy and return the PID of its data process."""
        return int(until(lambda: (one := self.mount_at(path)) and one.health == pb.HEALTH_HEALTHY and one.pid))

    def kill(self, *victims: str | int) -> None:
        """Send SIGKILL to playground processes, given by name or PID."""
        found = [self.playground.identity(one) if isinstance(one, str) else identity(one) for one in victims]
        kill([one for one in found if one is not None])

    def heal(self) -> None:
        """Restart every playground process that is not running."""
        asyncio.run(self.playground.up(PlaygroundOptions(), timeout=UP_TIMEOUT))

    @contextmanager
    def configured(self, **file_cache: bool | float | str) -> Iterator[None]:
        """Run the volume host with the given file cache settings for the duration of the context."""

        def restart(settings: Mapping[str, bool | float | str]) -> None:
            self.kill("volumehost")
            asyncio.run(self.playground.up(PlaygroundOptions(file_cache=settings), timeout=UP_TIMEOUT))

        before = self.playground.layout().state.file_cache
        restart(file_cache)
        try:
            yield
        finally:
            restart(before)

    @contextmanager
    def worker_configured(self, **settings: float | str) -> Iterator[None]:
        """Run the maintenance worker with the given settings for the duration of the context."""

        def restart(wanted: Mapping[str, float | str]) -> None:
            self.kill("fs-worker")
            asyncio.run(self.playground.up(PlaygroundOptions(fs_worker=wanted), timeout=UP_TIMEOUT))

        restart(settings)
        try:
            yield
        finally:
            restart({})

    def worker_metric(self, name: str, **labels: str) -> float:
        """Return the value of one series of the maintenance worker, or 0 if it does not exist."""
        return read_metric(self.playground.layout(), "fs-worker", name, **labels)

    def locate(self, name: str) -> list[list[str]]:
        """Return the process names of the metaservers of each partition of a file system, with the leader first."""
        layout = self.playground.layout()
        names = [f"metaserver{n}" for n in range(1, layout.state.metaservers + 1)]
        processes = {layout.address(f"{each}.data"): each for each in names}
        filesystem = self.on_cluster(lambda c: c.mds.filesystems.Get(filesystems_pb2.NameRequest(name=name)))
        return [
            [processes[one.address] for one in sorted(each.members, key=lambda one: one.chunkserver_id != each.leader)]
            for each in self.on_cluster(lambda cluster: partitions.locate(cluster, filesystem))
        ]

    def make_lead(self, name: str, change: Callable[[], Any]) -> None:
        """Make the named metaserver the Raft leader.

        Two metaservers are left running, and only the named one has the latest log entry. `change` must append an
        entry.
        """
        behind, last = (each for each in METASERVERS if each != name)
        self.kill(behind)
        change()
        self.kill(last)
        self.playground.start_missing(self.playground.layout(), leave=[last])
        change()

    @contextmanager
    def made(
        self, name: str, store: str = "", options: Mapping[str, str] = {}, *, encrypted: bool = False
    ) -> Iterator[MountedFilesystem]:
        """Create a file system, mount it twice and unmount it on exit."""
        keep = lifecycle.MIN_RETENTION
        made = self.on_cluster(
            lambda c: lifecycle.create(c, name, store=store, options=options, retention=keep, encrypted=encrypted)
        )
        paths = [self.folder / f"{name}-{number}" for number in (1, 2)]
        try:
            for path in paths:
                path.mkdir()
                self.host("MountFilesystem", pb.MountRequest(filesystem=name, path=str(path)))
            yield MountedFilesystem(name, paths[0], paths[1], Path(made.store) / made.prefix)
        finally:
            for log in (self.playground.layout().host_root / "mounts").glob("*/process.log"):
                print(f"--- {log}\n{log.read_text()[-3000:]}")
            self.heal()
            for path in paths:
                if self.mount_at(path) is not None:
                    self.host("UnmountFilesystem", pb.UnmountRequest(path=str(path), force=True))
