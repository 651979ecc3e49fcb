"""Test the lookups with which a mount follows directories that another mount has moved."""

import asyncio
import stat
import subprocess
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.fs.mount import moved_directories
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.directories import CreateInode


async def test_many_moved_directories_share_a_few_processes(world: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    running: set[bytes] = set()
    counts: list[int] = []

    def start(command: list[bytes], **_: Any) -> Any:
        running.add(command[-1])
        counts.append(len(running))
        results = iter([None, None, 0])

        def poll() -> int | None:
            if (result := next(results)) is not None:
                running.remove(command[-1])
            return result

        return SimpleNamespace(poll=poll)

    monkeypatch.setattr(subprocess, "Popen", start)
    monkeypatch.setattr(moved_directories, "_MAX_PROCESSES", 3)
    files = world.mount(1).files
    commands = [CreateInode(ROOT_INO, b"%d" % number, stat.S_IFDIR, 0, 0, 0, 1) for number in range(10)]
    directories = [(await files.metadata.execute(ROOT_INO, each)).inode for each in commands]
    moved = moved_directories.MovedDirectories(files, "/mnt")
    await asyncio.gather(*(moved.before_attributes(1, each) for each in directories))
    await asyncio.gather(*moved._lookups.values())
    assert max(counts) == 3 and moved.parents == {each.ino: ROOT_INO for each in directories}
