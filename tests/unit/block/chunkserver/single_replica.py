"""A standalone copyset replica that applies commands directly, without Raft."""

from pathlib import Path
from types import SimpleNamespace

from curve_storage.units import BLOCK_SIZE


def block(number: int) -> bytes:
    return number.to_bytes(4, "little") * (BLOCK_SIZE // 4)


class Replica:
    def __init__(self, parts: SimpleNamespace, root: Path, files: int = 12) -> None:
        self.parts = parts
        self.disk = parts.Disk(root, files=files)
        self.machine = self.disk.create()
        self.seq = 0

    def write(self, chunk: int, number: int, value: int) -> tuple[bytes, bytes]:
        self.seq += 1
        return self.apply(self.parts.write(chunk, number * BLOCK_SIZE, block(value), self.seq))

    def delete(self, chunk: int) -> tuple[bytes, bytes]:
        self.seq += 1
        return self.apply(self.parts.delete(chunk, self.seq))

    def apply(self, command: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
        assert self.machine.apply(self.machine.applied + 1, 1, command[0], memoryview(command[1])) is None
        self.machine.flush_applied()
        return command

    def content(self, chunk: int, blocks: int) -> bytes:
        opened = self.machine.chunks.get(chunk)
        assert opened is not None
        data = opened.read_blocking(0, blocks * BLOCK_SIZE)
        assert opened.find_bad_blocks(0, data) == []
        return bytes(data)
