"""Define the paths of the test cluster's caches, data and runtime files.

The caches and the cluster's data must be on one file system, because nodes get their images through hard links. The
state file and the control socket are host-wide, so that any checkout can tear the cluster down. To run a second cluster
on the same host, give it another name in $CURVE_BOX_NAME.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path

from curve_storage.errors import ConfigError

REPOSITORY = Path(__file__).resolve().parents[2]
PROGRAM_SOURCES = Path(__file__).resolve().parent / "programs"
MANIFESTS = Path(__file__).resolve().parent / "manifests"


def validate_cluster_name(given: str) -> str:
    """Validate $CURVE_BOX_NAME, and raise ConfigError if its resources could be confused with another cluster's."""
    if not re.fullmatch(r"curve-box(-[a-z]+)?", given):
        raise ConfigError(
            f"invalid test cluster name: {given!r}", where="CURVE_BOX_NAME", todo="Use curve-box-LETTERS."
        )
    return given


# This name appears in all of the cluster's resources: network namespaces, cgroups, node names and the directory in
# /run.
NAME = validate_cluster_name(os.environ.get("CURVE_BOX_NAME", "curve-box"))
RUNTIME = Path("/run") / NAME


def cache_from_environment() -> Path:
    """Return $CURVE_CACHE, falling back to $XDG_CACHE_HOME/curve and then to ~/.cache/curve."""
    if given := os.environ.get("CURVE_CACHE"):
        return Path(given).absolute()
    base = os.environ.get("XDG_CACHE_HOME")
    return (Path(base) if base else Path.home() / ".cache") / "curve"


@dataclass(frozen=True)
class ClusterPaths:
    """The paths below a cache directory and a runtime directory. This class does not create them."""

    cache: Path
    runtime: Path = RUNTIME

    @classmethod
    def default(cls) -> ClusterPaths:
        return cls(cache_from_environment())

    @property
    def bin(self) -> Path:
        return self.cache / "bin"

    def kubernetes(self, oldest: bool) -> ClusterPaths:
        """Return the paths whose `bin` has the daemons of the oldest supported or of the usual Kubernetes release."""
        return ClusterPaths(self.cache / "oldest-kubernetes", self.runtime) if oldest else self

    @property
    def recent_runtime(self) -> ClusterPaths:
        """The paths whose `bin` has a newer containerd and runc than Debian's."""
        return ClusterPaths(self.cache / "recent-runtime", self.runtime)

    @property
    def go(self) -> Path:
        """The directory of the Go toolchain, its modules and its build cache."""
        return self.cache / "go"

    @property
    def images(self) -> Path:
        """The directory of cached OCI archives."""
        return self.cache / "images"

    @property
    def layers(self) -> Path:
        """The directory of buildah's container storage."""
        return self.cache / "containers"

    @property
    def wheels(self) -> Path:
        """The directory of compiled Curve wheels, with one subdirectory per source hash."""
        return self.cache / "wheels"

    @property
    def seed(self) -> Path:
        """The containerd image store that the nodes' stores are cloned from."""
        return self.cache / "seed"

    @property
    def cluster_dir(self) -> Path:
        """The cluster's data directory, which holds the control plane's data, the nodes and the logs."""
        return self.cache / NAME.removeprefix("curve-")

    @property
    def logs(self) -> Path:
        return self.cluster_dir / "logs"

    @property
    def kubeconfig(self) -> Path:
        return self.cluster_dir / "kubeconfig"

    @property
    def state(self) -> Path:
        return self.runtime / "state.json"

    @property
    def control(self) -> Path:
        return self.runtime / "control.sock"
