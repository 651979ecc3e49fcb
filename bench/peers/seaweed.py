"""Set up SeaweedFS with three volume servers, three copies of the data, one filer and FUSE mounts.

Two of its defaults favor it: the filer's metadata is not replicated, and the servers do not sync their writes.
"""

from functools import partial
from pathlib import Path

from testkit.playground.fs_cluster import is_listening
from testkit.sandbox import Daemons
from testkit.testcluster.images import conda as conda
from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress

_MASTER = "127.0.0.1:9333"
_FILER = "127.0.0.1:8888"


def install() -> None:
    conda.ensure(ClusterPaths.default(), Progress(), [conda.PROGRAMS["weed"]])


class Seaweed:
    """A single-host SeaweedFS cluster in a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._daemons = Daemons(directory / "log")

    def mounted(self) -> Path:
        """Start the cluster and return a mount."""
        self._start("master", "master", "-mdir", "-ip=127.0.0.1", "-defaultReplication=002", "-volumeSizeLimitMB=1024")
        for port in (8081, 8082, 8083):
            self._start(f"volume{port}", "volume", "-dir", "-ip=127.0.0.1", f"-port={port}", f"-mserver={_MASTER}")
        self._start("filer", "filer", "-defaultStoreDir", "-ip=127.0.0.1", f"-master={_MASTER}")
        self._daemons.until("the filer", partial(is_listening, _FILER), 120)
        return self.add_mount("mnt")

    def add_mount(self, name: str) -> Path:
        mount = self._directory / name
        mount.mkdir()
        self._start(f"{name}-cache", "mount", "-cacheDir", f"-filer={_FILER}", f"-dir={mount}")
        self._daemons.until("the mount", mount.is_mount, 60)
        return mount

    def _start(self, name: str, role: str, directory_option: str, *options: str) -> None:
        (self._directory / name).mkdir()
        program = str(ClusterPaths.default().bin / "weed")
        self._daemons.start(name, [program, role, f"{directory_option}={self._directory / name}", *options])
