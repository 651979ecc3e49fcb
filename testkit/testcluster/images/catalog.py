"""List the container images that are preloaded on the nodes, and build the archives of the Go-based ones.

The Curve and workload images are built by `dockerfile`. An archive's file name contains a hash of its inputs, so an
existing file is always up to date.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from testkit.testcluster.images import conda, gobuild, oci
from testkit.testcluster.images.program_cache import ProgramCache
from testkit.testcluster.kubernetes.node import PAUSE_IMAGE
from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress

RECIPE = "2"
PRODUCT = "localhost/curve:dev"
WORKLOAD = "localhost/curve-workload:dev"


@dataclass(frozen=True)
class Archive:
    """An OCI archive of an image. `key` is the hash of its inputs."""

    reference: str
    key: str
    path: Path


@dataclass(frozen=True)
class GoImage:
    """An image that contains only static Go programs.

    `files` pairs each path in the image with a program name. If `entrypoint` is empty, pods must specify a command.
    """

    name: str
    files: tuple[tuple[str, str], ...]
    entrypoint: tuple[str, ...] = ()
    reference: str = ""

    def tagged(self) -> str:
        """Return the image reference, which by default is tagged with the version of the first program."""
        if self.reference:
            return self.reference
        program = self.files[0][1]
        if program in conda.PROGRAMS:
            version = f"v{conda.PROGRAMS[program].version}"
        else:
            version = gobuild.version_of(gobuild.PROGRAMS[program])
        return f"localhost/{self.name}:{version}"


SIDECARS = ("csi-provisioner", "csi-attacher", "csi-resizer", "csi-snapshotter", "snapshot-controller")
GO_IMAGES = (
    GoImage("pause", (("pause", "pause"),), ("/pause",), PAUSE_IMAGE),
    GoImage("coredns", (("coredns", "coredns"),), ("/coredns",)),
    GoImage("etcd", (("usr/local/bin/etcd", "etcd-server"), ("usr/local/bin/etcdctl", "etcdctl"), ("tmp/", ""))),
    *(GoImage(name, ((name, name),), (f"/{name}",)) for name in SIDECARS),
)


def references() -> dict[str, str]:
    """Return the full reference of every image by its short name, for use in chart values and manifests."""
    return {
        **{image.name: image.tagged() for image in GO_IMAGES},
        "curve": PRODUCT,
        "curve-workload": WORKLOAD,
    }


def go_archives(places: ClusterPaths, progress: Progress, images: Iterable[GoImage] = GO_IMAGES) -> list[Archive]:
    """Return the archives of the Go images, writing those that are missing. Their programs must be cached."""
    wanted = list(images)
    archives = [_go_archive(places, ProgramCache(places, progress), image) for image in wanted]
    missing = [(image, archive) for image, archive in zip(wanted, archives, strict=True) if not archive.path.exists()]
    if missing:
        with progress.step("images of Go programs") as step:
            for image, archive in missing:
                step.detail = image.name
                content = {
                    path: places.bin / program if not path.endswith("/") else b"" for path, program in image.files
                }
                config = oci.ImageConfig(entrypoint=image.entrypoint)
                oci.write_archive(archive.path, archive.reference, oci.layer(content), config)
                remove_older_archives(places, image.name, archive.path)
    return archives


def _go_archive(places: ClusterPaths, cache: ProgramCache, image: GoImage) -> Archive:
    parts = [RECIPE, image.tagged(), repr(image.files), *image.entrypoint]
    parts += [cache.key(program) or "" for _, program in image.files if program]
    key = hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]
    return Archive(image.tagged(), key, places.images / f"{image.name}-{key}.tar")


def remove_older_archives(places: ClusterPaths, name: str, newest: Path) -> None:
    """Delete all cached archives of an image except `newest`."""
    for file in places.images.glob(f"{name}-{'[0-9a-f]' * 16}.tar"):
        if file != newest:
            file.unlink()
