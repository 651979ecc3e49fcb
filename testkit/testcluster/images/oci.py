"""Write reproducible OCI image archives for images that consist of a few static binaries.

The layout and media types follow the OCI image specification 1.0.
"""

import hashlib
import io
import json
import os
import platform
import tarfile
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

MEDIA = "application/vnd.oci.image"
BLOBS = "blobs/sha256/"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
SEARCH_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True)
class ImageConfig:
    entrypoint: tuple[str, ...] = ()
    user: str = ""
    environment: tuple[str, ...] = (SEARCH_PATH,)


def layer(files: Mapping[str, Path | bytes]) -> bytes:
    """Return an uncompressed layer that maps each image path to a host file or to literal content.

    A path that ends in "/" becomes a directory.
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as archive:
        made: set[str] = set()
        for name in sorted(files):
            parents = Path(name).parents if not name.endswith("/") else [Path(name), *Path(name).parents]
            for parent in sorted(map(str, parents)):
                if parent not in made and parent != ".":
                    made.add(parent)
                    entry = tarfile.TarInfo(parent)
                    entry.type = tarfile.DIRTYPE
                    entry.mode = 0o1777 if parent == "tmp" else 0o755
                    archive.addfile(entry)
            if name.endswith("/"):
                continue
            source = files[name]
            content = source.read_bytes() if isinstance(source, Path) else source
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755 if isinstance(source, Path) else 0o644
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def write_archive(target: Path, reference: str, content: bytes, config: ImageConfig) -> None:
    """Write a single-layer OCI archive that `ctr images import` imports as `reference`."""
    blobs: dict[str, bytes | Path] = {}
    # The archive stays on this machine, so compression would only cost time.
    packed = _add_blob(blobs, "layer.v1.tar", content)
    settings: dict[str, object] = {"Env": list(config.environment)}
    if config.entrypoint:
        settings["Entrypoint"] = list(config.entrypoint)
    if config.user:
        settings["User"] = config.user
    description = {
        "architecture": ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [packed["digest"]]},
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{MEDIA}.manifest.v1+json",
        "config": _add_blob(blobs, "config.v1+json", _json(description)),
        "layers": [packed],
    }
    _write(target, reference, _json(manifest), blobs)


def extend_archive(base: Path, target: Path, reference: str, content: bytes, entrypoint: tuple[str, ...]) -> None:
    """Write an OCI archive that adds the layer `content` to the image in `base`, and replaces its entrypoint.

    The image has no default command. The archive omits the layers of the base image, so it can be imported only where
    that image is present.
    """
    with tarfile.open(base) as archive:

        def read(name: str) -> Any:
            file = archive.extractfile(name.replace("sha256:", BLOBS))
            assert file is not None
            return json.load(file)

        manifest = read(read("index.json")["manifests"][0]["digest"])
        description = read(manifest["config"]["digest"])
    blobs: dict[str, bytes | Path] = {}
    packed = _add_blob(blobs, "layer.v1.tar", content)
    description["rootfs"]["diff_ids"].append(packed["digest"])
    description["config"] |= {"Entrypoint": list(entrypoint), "Cmd": []}
    description.pop("history", None)
    manifest["layers"].append(packed)
    manifest["config"] = _add_blob(blobs, "config.v1+json", _json(description))
    _write(target, reference, _json(manifest), blobs)


def _add_blob(blobs: dict[str, bytes | Path], kind: str, data: bytes) -> dict[str, object]:
    """Add `data` to `blobs`, and return its descriptor."""
    digest = hashlib.sha256(data).hexdigest()
    blobs[digest] = data
    return {"mediaType": f"{MEDIA}.{kind}", "digest": f"sha256:{digest}", "size": len(data)}


def archive_from_directory(directory: Path, target: Path, reference: str) -> None:
    """Convert a directory in the `dir:` transport layout (manifest.json and its blobs) into an OCI archive."""
    manifest = (directory / "manifest.json").read_bytes()
    content = json.loads(manifest)
    digests = [part["digest"].removeprefix("sha256:") for part in (content["config"], *content["layers"])]
    _write(target, reference, manifest, {digest: directory / digest for digest in digests})


def _write(target: Path, reference: str, manifest: bytes, blobs: Mapping[str, bytes | Path]) -> None:
    """Atomically write an archive from a manifest and its blobs, which are keyed by hex digest."""
    digest = hashlib.sha256(manifest).hexdigest()
    entry = {
        "mediaType": f"{MEDIA}.manifest.v1+json",
        "digest": f"sha256:{digest}",
        "size": len(manifest),
        "annotations": {"io.containerd.image.name": reference, "org.opencontainers.image.ref.name": reference},
    }
    files: dict[str, bytes | Path] = {
        "oci-layout": _json({"imageLayoutVersion": "1.0.0"}),
        "index.json": _json({"schemaVersion": 2, "manifests": [entry]}),
        **{f"{BLOBS}{name}": content for name, content in {**blobs, digest: manifest}.items()},
    }
    target.parent.mkdir(parents=True, exist_ok=True)
    temporary = target.with_name(f".{target.name}.{os.getpid()}")
    with tarfile.open(temporary, "w", format=tarfile.GNU_FORMAT) as archive:
        for name in sorted(files):
            content = files[name]
            info = tarfile.TarInfo(name)
            info.mode = 0o644
            if isinstance(content, Path):
                info.size = content.stat().st_size
                with content.open("rb") as stream:
                    archive.addfile(info, stream)
            else:
                info.size = len(content)
                archive.addfile(info, io.BytesIO(content))
    os.replace(temporary, target)


def copy_without(source: Path, target: IO[bytes], present: Collection[str]) -> None:
    """Copy an OCI archive, omitting the blobs whose digests ("sha256:...") are in `present`."""
    with tarfile.open(source) as given, tarfile.open(fileobj=target, mode="w|") as reduced:
        for member in given:
            if member.isfile() and f"sha256:{member.name.removeprefix(BLOBS)}" not in present:
                reduced.addfile(member, given.extractfile(member))


def _json(value: object) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()
