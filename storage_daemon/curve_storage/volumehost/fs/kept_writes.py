"""Manage unsynced writes that were refused and kept aside on this node.

Each affected mount has a directory `kept/<mount id>` with its journals and staged writes. They are never applied
automatically. An administrator can list, export and discard them, and they are deleted when they exceed the age or size
limit.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from curve_storage.fs.client.data.staging import StagingFile
from curve_storage.fs.client.kept_writes import ORIGIN
from curve_storage.fs.client.open_file import batches_of
from curve_storage.fs.client.write_behind.journal import Journal
from curve_storage.telemetry import logs

DIRECTORY_NAME: Final = "kept"

_log = logs.get("kept_writes")


@dataclass(frozen=True)
class KeptWrites:
    """A summary of one mount's unsynced writes that the cluster refused and that are saved on this node.

    `size` is in bytes, and `since` is in seconds since the epoch.
    """

    mount: str
    filesystem: str
    path: str
    size: int
    since: float


def find(directory: Path) -> list[KeptWrites]:
    """Return a summary for each mount that has refused writes saved in `directory`, oldest first."""
    found = []
    for each in directory.glob("[0-9a-f]" * 16):
        filesystem = path = ""
        # The file may be missing if the disk was full.
        with suppress(OSError, ValueError, KeyError, TypeError):
            origin = json.loads((each / ORIGIN).read_bytes())
            filesystem, path = origin["filesystem"], origin["path"]
        # An administrator may have discarded the writes in the meantime.
        with suppress(FileNotFoundError):
            size = sum(file.stat().st_size for file in each.glob("*/*"))
            found.append(KeptWrites(each.name, filesystem, path, size, each.stat().st_mtime))
    return sorted(found, key=lambda kept: kept.since)


def trim(directory: Path, now: float, *, max_age: float, max_size: int) -> None:
    """Delete saved refused writes older than `max_age` seconds, then the oldest until `max_size` bytes remain."""
    found = find(directory)
    total = sum(kept.size for kept in found)
    for kept in found:
        if now - kept.since > max_age or total > max_size:
            _log.warning("deleting kept writes that exceed the age or size limit", mount=kept.mount, bytes=kept.size)
            shutil.rmtree(directory / kept.mount, ignore_errors=True)
            total -= kept.size


def export(source: Path, target: Path) -> list[str]:
    """Convert one mount's saved refused writes into readable files in the new directory `target`.

    Staged writes become sparse files `inode-<number>`, and `ranges.txt` lists the written ranges. Journals become files
    with one change in JSON on each line. Returns a message for each damaged file. Raises OSError.
    """
    target.mkdir(mode=0o700)
    for path in source.glob("journals/*"):
        changes = (
            {"change": type(line.command).__name__, "arguments": msgspec.structs.asdict(line.command)}
            for line in Journal(path).read()
        )
        (target / f"journal-{path.name}.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(changes))
    problems = []
    with (target / "ranges.txt").open("w") as index:
        for ino, number in sorted(_numbers(path.name) for path in source.glob("staged/[0-9]*.[0-9]*")):
            stage = StagingFile(source / "staged", ino, number)
            output = os.open(target / f"inode-{ino}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                list(stage.verify())
            except OSError as error:
                problems.append(f"the staged writes {ino}.{number} are exported, but are damaged: {error}")
            try:
                for ranges in batches_of(stage):
                    for start, end in ranges:
                        os.pwrite(output, stage.read(start, end - start), start)
                        index.write(f"inode-{ino} {start} {end - start}\n")
            except OSError as error:
                problems.append(f"the staged writes {ino}.{number} are exported only in part: {error}")
            finally:
                os.close(output)
                stage.close()
    return problems


def _numbers(name: str) -> list[int]:
    return [int(part) for part in name.split(".")]
