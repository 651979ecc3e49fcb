"""Tests for the test cluster's images: the OCI archive writer, cache keys and build configuration."""

import hashlib
import io
import json
import re
import tarfile
import tomllib
from pathlib import Path

import pytest

from testkit.testcluster.images import catalog, dockerfile, oci
from testkit.testcluster.images.dockerfile import MARIADB, POSTGRES, TARGETS, Target, content_key, pip_configuration
from testkit.testcluster.images.wheel import source_files
from testkit.testcluster.paths import REPOSITORY, ClusterPaths


@pytest.fixture
def archive(tmp_path: Path) -> dict[str, bytes]:
    program = tmp_path / "program"
    program.write_bytes(b"ELF")
    content = oci.layer({"usr/bin/program": program, "etc/name": b"text", "tmp/": b""})
    target = tmp_path / "image.tar"
    oci.write_archive(target, "localhost/x:1", content, oci.ImageConfig(entrypoint=("/usr/bin/program",)))
    with tarfile.open(target) as opened:
        return {member.name: opened.extractfile(member).read() for member in opened}  # type: ignore[union-attr]


def test_every_blob_is_named_by_its_digest_and_referenced_with_its_size(archive: dict[str, bytes]) -> None:
    blobs = {name.rpartition("/")[2]: data for name, data in archive.items() if name.startswith("blobs/")}
    assert all(hashlib.sha256(data).hexdigest() == digest for digest, data in blobs.items())
    (entry,) = json.loads(archive["index.json"])["manifests"]
    assert entry["annotations"]["io.containerd.image.name"] == "localhost/x:1"
    manifest = json.loads(blobs[entry["digest"].removeprefix("sha256:")])
    described = [entry, manifest["config"], *manifest["layers"]]
    assert {each["digest"].removeprefix("sha256:") for each in described} == set(blobs)
    assert all(each["size"] == len(blobs[each["digest"].removeprefix("sha256:")]) for each in described)
    config = json.loads(blobs[manifest["config"]["digest"].removeprefix("sha256:")])
    assert config["config"]["Entrypoint"] == ["/usr/bin/program"]


def test_layer_is_reproducible_lists_parents_first_and_sets_file_modes(tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.write_bytes(b"ELF")
    content = oci.layer({"usr/bin/program": program, "etc/name": b"text", "tmp/": b""})
    assert content == oci.layer({"tmp/": b"", "etc/name": b"text", "usr/bin/program": program})
    with tarfile.open(fileobj=io.BytesIO(content)) as opened:
        modes = {member.name: member.mode for member in opened}
        names = opened.getnames()
    assert modes == {
        "etc": 0o755,
        "etc/name": 0o644,
        "tmp": 0o1777,
        "usr": 0o755,
        "usr/bin": 0o755,
        "usr/bin/program": 0o755,
    }
    assert names.index("usr") < names.index("usr/bin") < names.index("usr/bin/program")


def test_extended_image_keeps_the_layers_and_the_environment_of_its_base(tmp_path: Path) -> None:
    base = tmp_path / "base.tar"
    target = tmp_path / "extended.tar"
    oci.write_archive(base, "localhost/x:1", b"base", oci.ImageConfig(entrypoint=("/old",)))
    oci.extend_archive(base, target, "localhost/y:1", b"top", ("/new",))
    with tarfile.open(target) as opened:
        files = {member.name: opened.extractfile(member).read() for member in opened}  # type: ignore[union-attr]
    (entry,) = json.loads(files["index.json"])["manifests"]
    manifest = json.loads(files[entry["digest"].replace("sha256:", oci.BLOBS)])
    config = json.loads(files[manifest["config"]["digest"].replace("sha256:", oci.BLOBS)])
    digests = [f"sha256:{hashlib.sha256(content).hexdigest()}" for content in (b"base", b"top")]
    assert [layer["digest"] for layer in manifest["layers"]] == config["rootfs"]["diff_ids"] == digests
    assert config["config"] == {"Env": [oci.SEARCH_PATH], "Entrypoint": ["/new"], "Cmd": []}


def test_blob_directory_is_archived_without_existing_layers(tmp_path: Path) -> None:
    directory = tmp_path / "folder"
    directory.mkdir()

    def put(data: bytes) -> dict[str, object]:
        digest = hashlib.sha256(data).hexdigest()
        (directory / digest).write_bytes(data)
        return {"digest": f"sha256:{digest}", "size": len(data)}

    config = put(b"config")
    base = put(b"base layer")
    top = put(b"top layer")
    (directory / "manifest.json").write_text(json.dumps({"schemaVersion": 2, "config": config, "layers": [base, top]}))
    target = tmp_path / "image.tar"
    sent = tmp_path / "sent.tar"
    oci.archive_from_directory(directory, target, "localhost/x:1")
    with sent.open("wb") as stream:
        oci.copy_without(target, stream, {str(base["digest"])})

    def content(file: Path) -> dict[str, bytes]:
        with tarfile.open(file) as opened:
            return {member.name: opened.extractfile(member).read() for member in opened}  # type: ignore[union-attr]

    whole = content(target)
    reduced = content(sent)
    assert whole.items() >= reduced.items()
    assert [whole[name] for name in whole.keys() - reduced.keys()] == [b"base layer"]
    (entry,) = json.loads(whole["index.json"])["manifests"]
    assert (
        whole[f"blobs/sha256/{entry['digest'].removeprefix('sha256:')}"] == (directory / "manifest.json").read_bytes()
    )


def test_image_references_are_unique_local_and_not_tagged_latest() -> None:
    names = catalog.references()
    assert len(set(names.values())) == len(names)
    for name in names.values():
        assert re.fullmatch(r"localhost/[a-z-]+:[\w.]+", name)
        assert not name.endswith(":latest")


def test_only_newest_archive_of_an_image_is_kept(tmp_path: Path) -> None:
    places = ClusterPaths(tmp_path)
    places.images.mkdir()
    old, new = (places.images / f"curve-{digit * 16}.tar" for digit in "ab")
    other = places.images / f"curve-workload-{'a' * 16}.tar"
    for file in (old, new, other):
        file.touch()
    catalog.remove_older_archives(places, "curve", new)
    assert sorted(places.images.iterdir()) == [new, other]


def test_image_cache_key_ignores_files_excluded_from_build(tmp_path: Path) -> None:
    target = Target("stage", "localhost/x:1", ("Dockerfile", "code"))
    (tmp_path / "Dockerfile").write_text("FROM x\n")
    (tmp_path / "code/__pycache__").mkdir(parents=True)
    (tmp_path / "code/a.py").write_text("1\n")
    first = content_key(target, tmp_path)
    (tmp_path / "code/__pycache__/a.pyc").write_text("compiled")
    (tmp_path / "unrelated").write_text("x")
    assert content_key(target, tmp_path) == first
    (tmp_path / "code/a.py").write_text("2\n")
    second = content_key(target, tmp_path)
    (tmp_path / "code/b.py").write_text("")
    assert len({first, second, content_key(target, tmp_path)}) == 3


def test_every_file_copied_by_dockerfile_is_part_of_cache_key() -> None:
    text = (REPOSITORY / "Dockerfile").read_text()
    copied = {word for line in re.findall(r"^COPY (?!--from)(.*)$", text, re.MULTILINE) for word in line.split()[:-1]}
    product = next(target for target in TARGETS if target.stage == "curve")
    assert copied <= {*product.sources, *POSTGRES.sources}
    allowed = set(re.findall(r"^!(.*)$", (REPOSITORY / ".dockerignore").read_text(), re.MULTILINE))
    assert copied == allowed
    assert source_files(["storage_daemon"])
    for target in (*TARGETS, POSTGRES, MARIADB):
        assert f" AS {target.stage}\n" in text


@pytest.mark.parametrize("stage", ["curve", "postgres", "mariadb"])
def test_image_does_not_run_as_root(stage: str) -> None:
    text = (REPOSITORY / "Dockerfile").read_text().partition(f" AS {stage}\n")[2].partition("\nFROM ")[0]
    assert re.search(r"^USER [1-9]", text, re.MULTILINE)
    assert stage == "curve" or "chmod a-s" in text.rpartition("\nRUN ")[2]


def test_dockerfile_has_no_machine_specific_urls_or_proxies() -> None:
    text = (REPOSITORY / "Dockerfile").read_text()
    assert not re.search(r"https?://|index-url|trusted-host|ENV .*PROXY", text)


def test_host_pip_settings_are_passed_to_build_without_local_paths() -> None:
    listed = (
        ":env:.cert='/etc/ssl/certs/x.crt'\n:env:.find-links='/opt/wheels'\nglobal.index-url='https://mirror/simple'\n"
        "global.extra-index-url='file:///somewhere'\n:env:.default-timeout='180'\n"
    )
    assert pip_configuration(listed).splitlines() == [
        "[global]",
        "cert = /run/build-ca.crt",
        "index-url = https://mirror/simple",
        "default-timeout = 180",
    ]


def pins(file: str) -> dict[str, str]:
    return dict(re.findall(r"^([\w.-]+)==(\S+)", (REPOSITORY / file).read_text(), re.MULTILINE))


def test_runtime_lock_file_matches_tested_versions() -> None:
    runtime = pins("requirements.runtime.lock")
    everything = pins("requirements.lock")
    assert runtime.items() <= everything.items(), "run `make lock`"
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    lines = project["dependencies"] + project["optional-dependencies"]["server"]
    needed = {re.split(r"[^\w.-]", line)[0].lower().replace("_", "-") for line in lines}
    assert needed <= set(runtime), "run `make lock`"
    # The Dockerfile takes the version of the build backend from this lock file.
    assert "setuptools" in everything
    assert not {"pytest", "mypy", "ruff"} & set(runtime)


def test_pure_python_image_has_its_own_cache_key() -> None:
    assert content_key(TARGETS[0], compiled=False) != content_key(TARGETS[0])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("URIs: http://mirror.example/debian\nSuites: bookworm bookworm-updates\n", "trixie trixie-updates"),
        ("URIs: http://mirror.example/debian\nSuites: trixie\n", "trixie"),
        ("# bookworm\nURIs: http://mirror.example/debian\nSuites: bullseye\n", None),
        ("URIs: mirror+file:///etc/apt/mirrors/debian.list\nSuites: bookworm\n", None),
        (None, None),
    ],
)
def test_host_sources_are_used_only_if_they_work_in_the_image(
    tmp_path: Path, text: str | None, expected: str | None
) -> None:
    if text is not None:
        (tmp_path / "sources").write_text(text)
    sources = dockerfile.image_sources(tmp_path / "sources")
    assert sources == (expected and f"URIs: http://mirror.example/debian\nSuites: {expected}\n")
