"""Record which version of each program is in $CURVE_CACHE/bin, and replace programs atomically."""

import fcntl
import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress


class ProgramCache:
    """The cache's `bin` directory. Each program has a stamp file with a key that identifies what it was made from."""

    def __init__(self, places: ClusterPaths, progress: Progress) -> None:
        self._bin = places.bin
        self._stamps = places.bin / ".stamps"
        self._progress = progress

    def key(self, name: str) -> str | None:
        """Return the key of an installed program, or None if the program or its stamp is missing."""
        try:
            stamp = json.loads((self._stamps / f"{name}.json").read_text())
        except OSError, ValueError:
            return None
        return stamp.get("key") if (self._bin / name).exists() else None

    def install(self, name: str, file: Path, key: str) -> None:
        """Install a downloaded or compiled program in the cache, without affecting running copies of the old one."""
        stamp = self._stamps / f"{name}.json"
        stamp.unlink(missing_ok=True)
        file.chmod(0o755)
        os.replace(file, self._bin / name)
        stamp.write_text(json.dumps({"key": key}))

    @contextmanager
    def workspace(self, name: str) -> Iterator[Path]:
        """Provide a temporary directory on the cache's file system. Only one process at a time holds each name."""
        self._stamps.mkdir(parents=True, exist_ok=True)
        with (self._stamps / f"{name}.lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                with self._progress.step(f"waiting for another process that installs {name}"):
                    fcntl.flock(lock, fcntl.LOCK_EX)
            for leftover in self._stamps.glob(f"{name}.work-*"):
                shutil.rmtree(leftover, ignore_errors=True)
            with tempfile.TemporaryDirectory(prefix=f"{name}.work-", dir=self._stamps) as directory:
                yield Path(directory)
