"""Run `kubectl curve` through the real kubectl."""

import json
import os
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any


class Plugin:
    """The installed plugin, for one Kubernetes cluster."""

    def __init__(self, kubectl: Path, kubeconfig: Path, *options: str) -> None:
        self._command = [str(kubectl), "curve", f"--kubeconfig={kubeconfig}", *options]
        self._path = f"{kubectl.parent}:{Path(sys.executable).parent}:{os.environ['PATH']}"

    def run(self, *arguments: str, stdin: bytes = b"", status: int = 0) -> subprocess.CompletedProcess[bytes]:
        """Run a command and check its exit status."""
        done = self._run(arguments, stdin)
        assert done.returncode == status, (done.stdout + done.stderr).decode(errors="replace")
        return done

    def data(self, *arguments: str, status: int = 0) -> Any:
        return json.loads(self.run(*arguments, "-o", "json", status=status).stdout)

    def error(self, *arguments: str, status: int, stdin: bytes = b"") -> str:
        return self.run(*arguments, stdin=stdin, status=status).stderr.decode()

    def findings(self) -> list[dict[str, Any]]:
        """Return the findings of `doctor`, whose exit status depends on them."""
        done = self._run(("doctor", "-o", "json"), b"")
        assert done.stdout, done.stderr.decode(errors="replace")
        return list(json.loads(done.stdout))

    def diagnosis(self) -> str:
        """Return the text that `doctor` prints."""
        return "\n".join(line.rstrip() for line in self._run(("doctor",), b"").stdout.decode().splitlines())

    def _run(self, arguments: Sequence[str], stdin: bytes) -> subprocess.CompletedProcess[bytes]:
        environment = {**os.environ, "PATH": self._path}
        return subprocess.run(
            [*self._command, *arguments], input=stdin, env=environment, capture_output=True, timeout=300
        )


def read_archive(path: Path) -> dict[str, str]:
    """Return the text of each file in a support bundle."""
    with tarfile.open(path) as archive:
        return {each.name: file.read().decode() for each in archive if (file := archive.extractfile(each))}
