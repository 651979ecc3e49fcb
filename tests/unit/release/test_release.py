"""The version has one source, and the release targets check the tag and build usable packages."""

import hashlib
import os
import re
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest
import yaml

from curve_storage.errors import FailedPrecondition, InvalidArgument
from scripts import release
from testkit.testcluster.command import run
from testkit.testcluster.paths import REPOSITORY, ClusterPaths

VERSION = release.read_version()
HELM = ClusterPaths.default().bin / "helm"


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """A repository whose version has just been raised to 3.1.4."""
    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "3.1.4"\n')
    for name, app_version in {"curve": "3.0.0", "curve-postgres": "15"}.items():
        (tmp_path / "charts" / name).mkdir(parents=True)
        (tmp_path / "charts" / name / "Chart.yaml").write_text(f'version: 3.0.0\nappVersion: "{app_version}"\n')
    return tmp_path


def test_charts_have_the_version_of_the_package() -> None:
    assert not release.outdated_charts(), "run `make chart-versions`"


def test_version_is_not_repeated() -> None:
    # The changelog gains a heading for each release. The other files pin dependencies.
    exempt = ("CHANGELOG.md", "*.lock", "*/go.mod", "*/go.sum")
    search = ["git", "grep", "-IF", VERSION, "--", ".", *(f":!{name}" for name in exempt)]
    whole = re.compile(rf"(?<![\d.=]){re.escape(VERSION)}(?!\.?\d)")
    source = re.compile(r"pyproject.toml:version = |charts/[\w-]+/Chart.yaml:(version|appVersion): ")
    lines = run(search, cwd=REPOSITORY).splitlines()
    assert not [line for line in lines if whole.search(line) and not source.match(line)]


def test_new_version_is_copied_to_the_charts_but_not_to_a_database(repository: Path) -> None:
    assert {file.parent.name: text for file, text in release.outdated_charts(repository).items()} == {
        "curve": 'version: 3.1.4\nappVersion: "3.1.4"\n',
        "curve-postgres": 'version: 3.1.4\nappVersion: "15"\n',
    }


def test_tag_is_accepted_only_once_the_charts_have_its_version(repository: Path) -> None:
    with pytest.raises(FailedPrecondition, match="make chart-versions"):
        release.check_tag("v3.1.4", repository)
    for file, text in release.outdated_charts(repository).items():
        file.write_text(text)
    release.check_tag("v3.1.4", repository)


@pytest.mark.parametrize("tag", ["", "3.1.4", "v3.1.5", "v3.1.40", "main"])
def test_tag_of_another_version_is_rejected(repository: Path, tag: str) -> None:
    with pytest.raises(FailedPrecondition, match=r"because the version is 3\.1\.4"):
        release.check_tag(tag, repository)


@pytest.mark.parametrize("registry", ["", "/team", "team/curve", "https://registry.example.com"])
def test_registry_without_a_host_is_rejected(tmp_path: Path, registry: str) -> None:
    with pytest.raises(InvalidArgument, match="REGISTRY_HOST"):
        release.package_chart(HELM, registry, tmp_path)


def test_packaged_chart_uses_the_published_image_and_changes_no_other_value(tmp_path: Path) -> None:
    archive = release.package_chart(HELM, "registry.example.com/team", tmp_path)

    rendered = run([HELM, "template", "curve", archive, "--namespace", "curve-system"])
    images = set(re.findall(r"image: \"?([^\s\"]*curve:[^\s\"]+)", rendered))
    assert images == {f"registry.example.com/team/curve:{VERSION}"}
    expected = yaml.safe_load((REPOSITORY / "charts/curve/values.yaml").read_text())
    expected["image"]["registry"] = "registry.example.com/team"
    with tarfile.open(archive) as content:
        assert yaml.safe_load(content.extractfile("curve/values.yaml") or "") == expected


def test_published_chart_pins_every_image_unless_a_value_names_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    docker = tmp_path / "docker"
    docker.write_text("""#!/bin/sh\nprintf '{"digest": "sha256:%.64s"}' "$(printf %s "$4" | sha256sum)"\n""")
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    archive = release.package_chart(HELM, "registry.example.com", tmp_path, pin=True)

    def images(*flags: str) -> set[str]:
        rendered = run([HELM, "template", "curve", archive, "--namespace", "curve-system", *flags])
        return set(re.findall(r"image: \"?([^\s\"]+)", rendered))

    pinned = [each.split("@sha256:") for each in images()]
    assert len(pinned) >= 7 and all(digest == hashlib.sha256(name.encode()).hexdigest() for name, digest in pinned)
    own = "sha256:" + "0" * 64
    changed = images("--set=image.tag=other", f"--set=csi.sidecars.attacher.image.digest={own}")
    assert "registry.example.com/curve:other" in changed
    assert [each.partition("@")[2] for each in changed if "attacher" in each] == [own]


def test_wheel_is_pure_python_and_has_every_file_of_the_packages(tmp_path: Path) -> None:
    built = release.build_wheel(tmp_path)

    assert built.name == f"curve_storage-{VERSION}-py3-none-any.whl"
    tracked = run(["git", "ls-files", "storage_daemon", "operator", "csi"], cwd=REPOSITORY).splitlines()
    expected = {name.partition("/")[2] for name in tracked if name.split("/")[1].startswith("curve_")}
    pages = run(["git", "ls-files", "docs/*.md"], cwd=REPOSITORY).splitlines()
    expected |= {f"curve_storage/dashboard/{page}" for page in pages}
    with zipfile.ZipFile(built) as content:
        assert not expected - set(content.namelist())


def test_publishing_checks_the_tag_first_and_uses_one_lowercase_registry() -> None:
    targets = ["publish-image", "publish-chart", "publish-wheel"]
    variables = [f"TAG=v{VERSION}", "REGISTRY=registry.example.com/Team"]
    command = ["make", "--dry-run", "--silent", "--no-print-directory", "--old-file=setup", *targets, *variables]
    commands = subprocess.check_output(command, cwd=REPOSITORY, text=True)

    assert commands.startswith(f'python -m scripts.release check "v{VERSION}"')
    assert f'--tag "registry.example.com/team/curve:{VERSION}"' in commands
    assert 'scripts.release chart "registry.example.com/team" --pin' in commands
    assert f'curve-{VERSION}.tgz "oci://registry.example.com/team/charts"' in commands
