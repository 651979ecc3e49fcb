"""Save what a simulated cluster has stored, and put it into another one before that starts."""

from pathlib import Path
from typing import Any

import msgspec

from tests.simulation.cluster.world import World
from tests.simulation.runtime.disk import MOUNTS, Directory
from tests.simulation.runtime.etcd import _Value
from tests.simulation.runtime.file import File

_DOWNTIME_SECONDS = 1.0


class Image(msgspec.Struct):
    """The disks of all simulated machines, the etcd of each cluster, and the buckets.

    Attributes:
        disks: The root directory of each machine. A directory is a dictionary, and a file is its size and its pages.
        etcd: For each cluster, the revision and the keys that have no lease.
    """

    time: float
    disks: dict[str, Any]
    etcd: list[tuple[int, dict[bytes, _Value]]]
    buckets: list[dict[str, bytes]]

    @classmethod
    def capture(cls, worlds: list[World], buckets: list[dict[str, bytes]]) -> Image:
        """Return what would remain if all processes were killed now."""
        return cls(
            worlds[0].scheduler.time,
            {name: _pack(disk.root) for name, disk in MOUNTS.items()},
            [(each.etcd.revision, {k: v for k, v in each.etcd.pairs.items() if not v.lease}) for each in worlds],
            [dict(each) for each in buckets],
        )

    def install(self, worlds: list[World], buckets: list[dict[str, bytes]]) -> None:
        worlds[0].scheduler.time = self.time + _DOWNTIME_SECONDS
        for name, root in self.disks.items():
            MOUNTS[name].root = _unpack(root)
        for world, (revision, pairs) in zip(worlds, self.etcd, strict=True):
            world.etcd.restore((revision, pairs, {}))
        for bucket, objects in zip(buckets, self.buckets, strict=True):
            bucket.update(objects)

    def save(self, directory: Path) -> None:
        (directory / "image").write_bytes(msgspec.msgpack.encode(self))

    @classmethod
    def load(cls, directory: Path) -> Image:
        return msgspec.msgpack.decode((directory / "image").read_bytes(), type=cls)


def _pack(item: Directory | File) -> Any:
    if isinstance(item, Directory):
        return {name: _pack(each) for name, each in item.names.items()}
    return [item.size, dict(item.pages)]


def _unpack(packed: Any) -> Any:
    if isinstance(packed, dict):
        directory = Directory()
        directory.names = {name: _unpack(each) for name, each in packed.items()}
        directory.durable = dict(directory.names)
        return directory
    file = File()
    file.size, file.pages = packed
    file.durable_size, file.durable = file.size, dict(file.pages)
    return file
