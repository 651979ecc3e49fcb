"""Run the commands of a how-to guide as they are written."""

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from testkit.docs.documents import ROOT, section_blocks


class Guides:
    """Runs guides against one Kubernetes cluster, in a directory that contains the examples and charts."""

    def __init__(self, kubectl: Path, kubeconfig: Path, directory: Path) -> None:
        self._directory = directory
        self._environment = {
            "KUBECONFIG": str(kubeconfig),
            "PATH": f"{kubectl.parent}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        for name in ("examples", "charts"):
            (directory / name).symlink_to(ROOT / name)

    def follow(self, name: str, section: str = "Steps", replace: Mapping[str, str] | None = None) -> str:
        """Run the shell blocks below a heading of a guide, and return their output."""
        script = "".join(each.text for each in section_blocks(name, section))
        for old, new in (replace or {}).items():
            script = script.replace(old, new)
        done = subprocess.run(
            ["sh", "-exc", script],
            cwd=self._directory,
            env={**os.environ, **self._environment},
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout
