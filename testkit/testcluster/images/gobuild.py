"""Build the programs that no package provides from pinned Go modules into $CURVE_CACHE/bin.

The Go toolchain has a pinned version, and is downloaded only when the first program must be built. A program is
rebuilt only when the toolchain, its go.mod, go.sum, sources or build flags change. Programs are built without cgo, so
they also run in images without a C library. Everything that Go downloads and compiles is below $CURVE_CACHE/go.
"""

import hashlib
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from curve_storage.errors import Unavailable
from testkit.testcluster.command import CommandFailed, stream
from testkit.testcluster.images import conda
from testkit.testcluster.images.program_cache import ProgramCache
from testkit.testcluster.paths import PROGRAM_SOURCES, ClusterPaths
from testkit.testcluster.progress import Progress

GO_VERSION = "1.27.5"
# conda-forge's Go is older. It only downloads `GO_VERSION` from the module proxy, verifies it and starts it.
TOOLCHAIN = conda.Package(
    "go-1.26.3-h1a1113d_0.conda", "79ca91d63d14f0eb151a6e3e199b880e277e8485083f7001321b6c3178f877da"
)
# Inlining and debug information cost much of the compilation time, and no program here is short of CPU.
FLAGS = ("-trimpath", "-buildvcs=false", "-gcflags=all=-l -dwarf=false")
NO_MODULES = (
    "Check the network, or set GOPROXY to a mirror, and try again: what is built so far is kept. Without Kubernetes, "
    "`curve playground up` needs only etcd; on your own cluster, `helm install` needs none of this."
)
_UNREACHABLE = re.compile(
    r"dial tcp|no such host|i/o timeout|connection refused|TLS handshake timeout|network is unreachable|proxyconnect|"
    r"\b(403 Forbidden|404 Not Found|410 Gone|502 Bad Gateway|503 Service Unavailable)\b"
)


@dataclass(frozen=True)
class Program:
    """A Go binary to build.

    Attributes:
        module: The directory below `programs/` that contains its go.mod.
        package: The import path of its main package.
        version_of: The dependency whose version the binary reports.
        stamps: The Go variables that the linker sets to that version.
    """

    name: str
    module: str
    package: str
    version_of: str = ""
    stamps: tuple[str, ...] = ()


_CSI = "github.com/kubernetes-csi"
_CLOUDNATIVE_PG = "github.com/cloudnative-pg/cloudnative-pg"
PROGRAMS = {
    program.name: program
    for program in (
        # The packaged etcd 3.4 lacks /livez and /readyz, which the probes of the operator's etcd pods use.
        Program("etcd-server", "cluster", "go.etcd.io/etcd/server/v3", "go.etcd.io/etcd/server/v3"),
        Program("pause", "cluster", "./pause"),
        Program("network-policies", "cluster", "./network-policies"),
        *(
            Program(name, "cluster", f"{module}/cmd/{name}", module, ("main.version",))
            for name, module in (
                ("csi-attacher", f"{_CSI}/external-attacher/v4"),
                ("csi-provisioner", f"{_CSI}/external-provisioner/v6"),
                ("csi-resizer", f"{_CSI}/external-resizer/v2"),
                ("csi-snapshotter", f"{_CSI}/external-snapshotter/v8"),
                ("snapshot-controller", f"{_CSI}/external-snapshotter/v8"),
                ("csi-sanity", f"{_CSI}/csi-test/v5"),
            )
        ),
        Program("versitygw", "s3", "github.com/versity/versitygw/cmd/versitygw", "github.com/versity/versitygw"),
    )
}
CLOUDNATIVE_PG = Program("cloudnative-pg", "cloudnative-pg", f"{_CLOUDNATIVE_PG}/cmd/manager", _CLOUDNATIVE_PG)
"""The CloudNativePG operator for PostgreSQL. `make tools` leaves it out, because building it takes minutes."""
_VELERO = "github.com/vmware-tanzu/velero"
_VELERO_AWS = f"{_VELERO}-plugin-for-aws"
VELERO = (
    Program("velero", "velero", f"{_VELERO}/cmd/velero", _VELERO, (f"{_VELERO}/pkg/buildinfo.Version",)),
    Program("velero-plugin-for-aws", "velero", f"{_VELERO_AWS}/velero-plugin-for-aws", _VELERO_AWS),
    Program("cp-plugin", "velero", f"{_VELERO_AWS}/hack/cp-plugin", _VELERO_AWS),
)
"""Velero, its plugin for S3, and the program that installs the plugin. `make tools` leaves them out."""
_CONTAINERD = "github.com/containerd/containerd/v2"
RECENT_CONTAINERD = tuple(
    Program(name, "containerd", f"{_CONTAINERD}/cmd/{name}", _CONTAINERD, (f"{_CONTAINERD}/version.Version",))
    for name in ("containerd", "containerd-shim-runc-v2")
)
"""A containerd that can run pods in user namespaces, which Debian's cannot. `make tools` leaves it out."""
_GINKGO = "github.com/onsi/ginkgo/v2"
STORAGE_TESTS = (
    Program("storage.test", "storage-tests", "./storage.test", "k8s.io/kubernetes"),
    Program("ginkgo", "storage-tests", f"{_GINKGO}/ginkgo", _GINKGO),
    Program("agnhost", "storage-tests", "k8s.io/kubernetes/test/images/agnhost", "k8s.io/kubernetes"),
)
"""Kubernetes' external storage tests, their launcher, and the program in their pods. `make tools` leaves them out.

They are newer than the test cluster, because only from Kubernetes 1.37 on do they use version v1 of group snapshots.
"""


def module_versions(go_mod: str) -> dict[str, str]:
    """Parse the text of a go.mod and return the version of each required module."""
    return dict(re.findall(r"^(?:require|\t)\s*(\S+) (v\S+)", go_mod, re.MULTILINE))


def version_of(program: Program, sources: Path = PROGRAM_SOURCES) -> str:
    """Return a program's version, such as "v3.7.3", or "v0" for a program from this repository."""
    if not program.version_of:
        return "v0"
    return module_versions((sources / program.module / "go.mod").read_text())[program.version_of]


def linker_flags(program: Program, version: str) -> str:
    """Return the `-ldflags` that strip the binary and embed its version."""
    return " ".join(["-s", "-w", *(f"-X {variable}={version}" for variable in program.stamps)])


def built_name(package: str) -> str:
    """Return the file name that `go build -o DIR/` uses: the last path element that is not a major version."""
    words = [word for word in package.split("/") if not re.fullmatch(r"v\d+", word)]
    return words[-1]


def source_hash(program: Program, sources: Path = PROGRAM_SOURCES) -> str:
    """Return a hash of all inputs of a program's build."""
    directory = sources / program.module
    flags = linker_flags(program, version_of(program, sources))
    digest = hashlib.sha256("\0".join((GO_VERSION, program.package, flags, *FLAGS)).encode())
    for path in sorted([directory / "go.mod", directory / "go.sum", *directory.rglob("*.go")]):
        digest.update(f"\0{path.relative_to(directory)}\0".encode() + path.read_bytes())
    return digest.hexdigest()


class GoBuilder:
    """Builds missing and outdated Go programs into the `bin` directory of `target`, or else of `places`."""

    def __init__(
        self,
        places: ClusterPaths,
        progress: Progress,
        sources: Path = PROGRAM_SOURCES,
        target: ClusterPaths | None = None,
    ) -> None:
        self._places = places
        self._progress = progress
        self._sources = sources
        self._cache = ProgramCache(target or places, progress)
        self._root = places.go / TOOLCHAIN.version

    def ensure(self, programs: Sequence[Program]) -> None:
        """Build each of the given programs that is missing or outdated.

        Raises:
            Unavailable: The toolchain or the modules cannot be downloaded.
            CommandFailed: Compilation failed.
        """
        if not self.stale(programs):
            return
        with self._cache.workspace("go") as directory:
            stale = self.stale(programs)
            for module in dict.fromkeys(program.module for program in stale):
                self._ensure_toolchain(directory)
                self._build(module, [program for program in stale if program.module == module], directory)

    def stale(self, programs: Sequence[Program]) -> list[Program]:
        """Return the programs that `ensure` would build."""
        return [program for program in programs if self._cache.key(program.name) != source_hash(program, self._sources)]

    def source_directory(self, program: Program) -> Path:
        """Return the directory with the source of a program's upstream module, and download it if necessary."""
        lines: list[str] = []
        with self._cache.workspace("go") as directory:
            self._ensure_toolchain(directory)
            self._go(["list", "-f", "{{.Module.Dir}}", program.package], program.module, lines.append)
        return Path(lines[-1].strip())

    def _ensure_toolchain(self, directory: Path) -> None:
        if self._root.exists():
            return
        with self._progress.step(f"downloading Go {TOOLCHAIN.version}"):
            self._places.go.mkdir(parents=True, exist_ok=True)
            (conda.unpack(TOOLCHAIN, directory) / "go").rename(self._root)

    def _build(self, module: str, programs: list[Program], directory: Path) -> None:
        packages = [program.package for program in programs]
        seen: set[str] = set()

        def note(line: str) -> None:
            if line.startswith("go: downloading"):
                step.detail = line.removeprefix("go: ").strip()
            elif re.fullmatch(r"[\w./~+-]+\n", line):
                seen.add(line)
                if step.total:
                    step.completed, step.detail = len(seen), f"{len(seen)} of {step.total} packages"

        with self._progress.step(f"compiling {', '.join(program.name for program in programs)}") as step:
            self._go(["list", "-deps", *packages], module, note)
            step.total = len(seen)
            seen.clear()
            # Building several packages at once requires a directory for -o and the `pattern=flags` form of -ldflags.
            flags = [f"-ldflags={p.package}={linker_flags(p, version_of(p, self._sources))}" for p in programs]
            self._go(["build", "-v", *FLAGS, *flags, "-o", f"{directory}/", *packages], module, note)
        for program in programs:
            built = directory / built_name(program.package)
            self._cache.install(program.name, built, source_hash(program, self._sources))

    def _go(self, words: list[str], module: str, note: Callable[[str], None]) -> None:
        environment = {
            "CGO_ENABLED": "0",
            "GOROOT": str(self._root),
            "GOTOOLCHAIN": f"go{GO_VERSION}",
            "GOWORK": "off",
            "GOPATH": str(self._places.go),
            "GOMODCACHE": str(self._places.go / "modules"),
            "GOCACHE": str(self._places.go / "build"),
            # Writable modules let the user delete the cache with a plain `rm -r`.
            "GOFLAGS": "-mod=readonly -modcacherw",
            # Less frequent garbage collection makes the compiler faster. The limit applies to each of its processes.
            "GOGC": "400",
            "GOMEMLIMIT": "1GiB",
        }
        try:
            stream([self._root / "bin/go", *words], note, cwd=self._sources / module, env=environment)
        except CommandFailed as error:
            if not _UNREACHABLE.search(error.output):
                raise
            last = error.output.strip().splitlines()[-1]
            raise Unavailable(
                f"Go modules cannot be fetched: {last}", where=f"module {module}", todo=NO_MODULES
            ) from error
