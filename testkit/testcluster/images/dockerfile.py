"""Build the Dockerfile's images with buildah, without a registry or a daemon.

buildah uses a private storage directory in the cache. Instead of being pulled, the base image is bootstrapped from the
host's Debian mirrors if it has any, and otherwise from mmdebstrap's default mirror. The host's apt
and pip configuration is passed as build secrets and never ends up in a layer.
"""

import hashlib
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from scripts import debian_python
from testkit.testcluster.command import run, stream
from testkit.testcluster.images import oci, wheel
from testkit.testcluster.images.catalog import PRODUCT, WORKLOAD, Archive, remove_older_archives
from testkit.testcluster.images.wheel import PRODUCT_SOURCES, source_files
from testkit.testcluster.paths import REPOSITORY, ClusterPaths
from testkit.testcluster.progress import Progress, Step

BASE = "localhost/curve-base:python3.14-trixie"
SUITE = "trixie"
SOURCES = Path("/etc/apt/sources.list.d/debian.sources")
CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
EPOCH = "1767225600"
BASE_PACKAGES = ("ca-certificates", "netbase", "tzdata")
PYTHON_ROOT = Path("/opt/python")
"""Debian 13 has only an older Python, so the base image gets that of `debian_python`, with its own libraries."""
UNUSED_PYTHON_FILES = ("usr/share/doc", "usr/share/man", "usr/share/locale", "usr/lib/*/gconv", "usr/lib/**/*.a")
# Commands run in a private mount namespace, so that no mounts are left behind if they are killed.
OWN_MOUNTS = ("unshare", "--mount", "--propagation", "private", "--")
STORAGE_LIMIT = 12 << 30
# This hook removes the files that mmdebstrap copies from the host. It also makes apt delete downloaded packages, as in
# the public base images.
CLEAN = rf"""
cd "$1"
rm -rf etc/apt/sources.list.d/* etc/resolv.conf etc/hostname etc/apt/apt.conf.d/99mmdebstrap
rm -rf var/cache/apt/*.bin var/lib/apt/lists/* var/lib/dpkg/*-old var/cache/debconf/*-old var/log/*.log var/log/apt
echo 'APT::Keep-Downloaded-Packages "false"; DPkg::Post-Invoke {{ "rm -f /var/cache/apt/archives/*.deb || true"; }};' \
    > etc/apt/apt.conf.d/curve-no-archives
# A virtual environment that is created through a symbolic link would not find the standard library.
printf '#!/bin/sh\nexec {PYTHON_ROOT}/usr/bin/{debian_python.PYTHON} "$@"\n' > usr/local/bin/python3
chmod +x usr/local/bin/python3
ln -s python3 usr/local/bin/python
"""
APT_OPTIONS = ('Acquire::Languages "none"', 'Apt::Install-Recommends "false"')
EXCLUDED_PATHS = ("/usr/share/man/*", "/usr/share/info/*", "/usr/share/locale/*", "/usr/share/doc/*")
PIP_SETTINGS = ("index-url", "extra-index-url", "trusted-host", "proxy", "timeout", "default-timeout")


@dataclass(frozen=True)
class Target:
    """A Dockerfile stage that is built as an image, and the repository paths that determine its content."""

    stage: str
    reference: str
    sources: tuple[str, ...]


TARGETS = (
    Target("curve", PRODUCT, ("Dockerfile", "requirements.runtime.lock", *PRODUCT_SOURCES)),
    Target("workload", WORKLOAD, ("Dockerfile",)),
)
# Only the tests that need these images build them, so they do not delay the start of the cluster.
POSTGRES = Target("postgres", "localhost/curve-postgres:17", ("Dockerfile", "requirements.patroni.lock"))
MARIADB = Target("mariadb", "localhost/curve-mariadb:11.8", ("Dockerfile",))


def content_key(target: Target, repository: Path = REPOSITORY, *, compiled: bool = True) -> str:
    digest = hashlib.sha256("\0".join((str(compiled), target.stage, CLEAN, *BASE_PACKAGES)).encode())
    for file in source_files(target.sources, repository):
        digest.update(f"\0{file.relative_to(repository)}\0".encode() + file.read_bytes())
    return digest.hexdigest()[:16]


def pip_configuration(listed: str) -> str:
    """Convert the output of `pip config list` into a pip.conf with the index settings but without host paths."""
    lines = ["[global]", "cert = /run/build-ca.crt"]
    for line in listed.splitlines():
        name, _, value = line.partition("=")
        setting = name.rpartition(".")[2]
        if setting in PIP_SETTINGS and "file:" not in value:
            lines.append(f"{setting} = {value.strip(chr(39))}")
    return "\n".join(dict.fromkeys(lines)) + "\n"


def image_sources(file: Path) -> str | None:
    """Return the host's apt sources, changed to the image's Debian release.

    The result is None if the file is missing, is not for Debian 12 or 13, or refers to a file of the host.
    """
    lines = [line for line in file.read_text().splitlines() if not line.startswith("#")] if file.exists() else []
    text = "".join(re.sub(r"\bbookworm\b", SUITE, line) + "\n" for line in lines)
    return text if SUITE in text and "file:" not in text else None


def _write_sources(directory: Path) -> Path | None:
    """Write the result of `image_sources` to a file in `directory`, and return that file, if there is a result."""
    if (text := image_sources(SOURCES)) is None:
        return None
    file = directory / "debian.sources"
    file.write_text(text)
    return file


def _unpack_python(directory: Path) -> Path:
    """Create `directory`, and return a tree in it that works at `PYTHON_ROOT`."""
    directory.mkdir()
    root = debian_python.unpack(directory, PYTHON_ROOT, debian_python.host_suite() or SUITE)
    run(["rm", "-rf", *(path for pattern in UNUSED_PYTHON_FILES for path in root.glob(pattern))])
    # The image's files get another modification time, and its pods cannot write bytecode.
    options = ["-q", "--invalidation-mode=unchecked-hash", "-s", str(root), "-p", str(PYTHON_ROOT)]
    run([sys.executable, "-I", "-m", "compileall", *options, root / "usr/lib" / debian_python.PYTHON], timeout=600)
    return root


def archives(
    places: ClusterPaths, progress: Progress, targets: Sequence[Target] = TARGETS, *, compiled: bool = True
) -> list[Archive]:
    """Return the OCI archives of the targets, rebuilding those whose sources have changed.

    Unless `compiled` is set, the Curve image contains only Python code, which saves minutes but makes I/O slower.
    """
    found = []
    for target in targets:
        key = content_key(target, compiled=compiled or target.reference != PRODUCT)
        name = target.reference.partition("/")[2].partition(":")[0]
        archive = Archive(target.reference, key, places.images / f"{name}-{key}.tar")
        if not archive.path.exists():
            with progress.step(f"image {target.reference}") as step:
                _Builder(places, step).build(target, archive, compiled)
            remove_older_archives(places, name, archive.path)
        found.append(archive)
    return found


def run_in_stage(places: ClusterPaths, progress: Progress, stage: str, script: str) -> str:
    """Build a stage from the Dockerfile alone, run a shell script in it, and return the output.

    Raises CommandFailed if the build or the script fails.
    """
    with progress.step(f"stage {stage}") as step:
        return _Builder(places, step).run_in_stage(stage, script)


class _Builder:
    def __init__(self, places: ClusterPaths, step: Step) -> None:
        self._places = places
        self._step = step

    def build(self, target: Target, archive: Archive, compiled: bool) -> None:
        self._places.images.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="curve-wheel-") as directory:
            wheels = self._wheels(Path(directory), compiled) if target.reference == PRODUCT else None
            options = ["--build-context", f"wheels={wheels}"] if wheels else []
            self._build_stage(target.stage, target.reference, *options)
        self._step.detail = "writing the archive"
        # Skip compression, because the archive stays on this machine and is rebuilt after every source change.
        with tempfile.TemporaryDirectory(prefix="export-", dir=self._places.layers) as directory:
            self._buildah(
                "push", "--quiet", "--disable-compression", "--format", "oci", target.reference, f"dir:{directory}"
            )
            oci.archive_from_directory(Path(directory), archive.path, target.reference)

    def run_in_stage(self, stage: str, script: str) -> str:
        reference = f"localhost/curve-stage:{stage}"
        self._build_stage(stage, reference)
        container = self._buildah("from", "--pull=never", reference).strip()
        try:
            return self._buildah("run", "--isolation", "chroot", container, "sh", "-ec", script)
        finally:
            self._buildah("rm", container)

    def _build_stage(self, stage: str, reference: str, *options: str) -> None:
        self._limit_storage()
        # Remove the working containers that an interrupted build may have left.
        self._buildah("rm", "--all")
        self._ensure_base()
        with tempfile.TemporaryDirectory(prefix="curve-image-") as directory:
            common = ["--isolation", "chroot", "--pull=never", "--layers", "--build-arg", f"BASE={BASE}"]
            secrets = self._secrets(Path(directory))
            self._buildah("bud", *common, *secrets, *options, "--target", stage, "--tag", reference, str(REPOSITORY))

    def _wheels(self, directory: Path, compiled: bool) -> Path | None:
        """Build the Curve wheel on this host and return its directory, or None if the image build must compile it."""
        if not compiled:
            self._step.detail = "building the Curve wheel"
            return wheel.build(self._places, directory, compiled=False)
        self._step.detail = "compiling the Curve wheel (up to 6 minutes)"
        return wheel.ensure(self._places) if wheel.is_compatible_with_image() else None

    def _ensure_base(self) -> None:
        key = hashlib.sha256("\0".join((CLEAN, *BASE_PACKAGES, *APT_OPTIONS, *EXCLUDED_PATHS)).encode()).hexdigest()[
            :16
        ]
        image = f"{BASE}-{key}"
        if image not in self._buildah("images", "--format", "{{.Name}}:{{.Tag}}").split():
            self._step.detail = "base image from Debian packages"
            with tempfile.TemporaryDirectory(prefix="curve-base-", dir=self._places.cache) as directory:
                archive = Path(directory) / "base.tar"
                self._debootstrap(archive)
                container = self._buildah("from", "scratch").strip()
                self._buildah("add", "--quiet", container, str(archive), "/")
                python = _unpack_python(Path(directory, "python"))
                self._buildah("add", "--quiet", container, str(python), str(PYTHON_ROOT))
                self._buildah("config", "--cmd", "python3", container)
                self._buildah("commit", "--quiet", "--rm", "--timestamp", EPOCH, container, image)
        self._buildah("tag", image, BASE)

    def _debootstrap(self, archive: Path) -> None:
        options = ["--mode=root", "--variant=minbase", "--format=tar", f"--include={','.join(BASE_PACKAGES)}"]
        options += [f"--aptopt={option}" for option in APT_OPTIONS]
        options += [f"--dpkgopt=path-exclude={pattern}" for pattern in EXCLUDED_PATHS]
        options += ["--dpkgopt=path-include=/usr/share/doc/*/copyright", f"--customize-hook={CLEAN}"]
        # An interrupted build is discarded, so dpkg need not sync each file.
        options += ["--dpkgopt=force-unsafe-io"]
        sources = _write_sources(archive.parent)
        command = [*OWN_MOUNTS, "mmdebstrap", *options, SUITE, str(archive), *([str(sources)] if sources else [])]
        todo = "Are the machine's Debian package sources reachable?"
        run(command, env={"SOURCE_DATE_EPOCH": EPOCH}, timeout=3600, todo=todo)

    def _secrets(self, directory: Path) -> list[str]:
        """Return buildah's `--secret` options for the apt, pip and CA configuration that exists on the host."""
        files: dict[str, Path] = {}
        if sources := _write_sources(directory):
            files["apt"] = sources
        bundle = Path(os.environ.get("SSL_CERT_FILE", CERTIFICATES))
        if bundle.exists():
            pip = directory / "pip.conf"
            pip.write_text(pip_configuration(run([sys.executable, "-m", "pip", "config", "list"])))
            files |= {"pip": pip, "ca": bundle}
        return [word for name, path in files.items() for word in ("--secret", f"id={name},src={path}")]

    def _buildah(self, *arguments: str) -> str:
        """Run buildah with the cache's private storage, and return its output."""
        layers = self._places.layers
        layers.mkdir(parents=True, exist_ok=True)
        configuration = layers / "storage.conf"
        configuration.write_text(
            f'[storage]\ndriver = "overlay"\ngraphroot = "{layers}/root"\nrunroot = "{layers}/run"\n'
        )
        (layers / "tmp").mkdir(exist_ok=True)
        environment = {"CONTAINERS_STORAGE_CONF": str(configuration), "TMPDIR": str(layers / "tmp")}
        return stream([*OWN_MOUNTS, "buildah", *arguments], self._note, env=environment)

    def _note(self, line: str) -> None:
        if "STEP " in line:
            self._step.detail = line.strip()[:120]

    def _limit_storage(self) -> None:
        """Delete buildah's storage if the layers of old builds have made it exceed `STORAGE_LIMIT`."""
        root = self._places.layers / "root"
        if root.is_dir() and int(run(["du", "-s", "--block-size=1", root]).split()[0]) > STORAGE_LIMIT:
            shutil.rmtree(root)
