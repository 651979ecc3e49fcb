"""The installation guide verifies exactly what the release signs. Stand-ins record the calls of the real recipes."""

import os
import shlex
import subprocess
from pathlib import Path

import pytest
import yaml

from scripts.release import read_version
from testkit.docs.documents import ROOT, section_blocks

VERSION = read_version()
WHEEL = f"curve_storage-{VERSION}-py3-none-any.whl"
REGISTRY = "registry.example.com/team"
IMAGE_DIGEST = "sha256:1111"
CHART_DIGEST = "sha256:2222"
STAND_INS = {
    "cosign": "",
    "gh": "",
    "docker": f"echo {IMAGE_DIGEST} > image.digest",
    "helm": f"printf 'Pushed: chart\\nDigest: {CHART_DIGEST}\\n' >&2",
}


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "bin").mkdir()
    for name, script in STAND_INS.items():
        (tmp_path / "bin" / name).write_text(f'#!/bin/sh\necho {name} "$@" >> calls\n{script}\n')
        (tmp_path / "bin" / name).chmod(0o755)
    (tmp_path / "build/release").mkdir(parents=True)
    (tmp_path / "build/release" / WHEEL).touch()
    for name in ("Makefile", "pyproject.toml"):
        (tmp_path / name).symlink_to(ROOT / name)
    return tmp_path


def record_calls(directory: Path, *command: str, **variables: str) -> list[list[str]]:
    environment = {"PATH": f"{directory}/bin:{os.environ['PATH']}", "CURVE_CACHE": str(directory), **variables}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    calls = [shlex.split(line) for line in (directory / "calls").read_text().splitlines()]
    (directory / "calls").unlink()
    return calls


def publish(directory: Path) -> list[list[str]]:
    built = [f"--assume-old={target}" for target in ("release-check", "chart", "wheel")]
    targets = ("publish-image", "publish-chart", "publish-wheel")
    return record_calls(directory, "make", *built, *targets, REGISTRY=REGISTRY, TAG=f"v{VERSION}")


def verify(directory: Path) -> list[list[str]]:
    script = "".join(block.text for block in section_blocks("install", "Verify a release"))
    variables = {"registry": REGISTRY, "repository": "team/curve", "version": VERSION, "digest": CHART_DIGEST}
    return [call for call in record_calls(directory, "bash", "-euc", script, **variables) if call[0] == "cosign"]


def option(call: list[str], name: str) -> str:
    return call[call.index(name) + 1]


def test_guide_verifies_the_image_the_chart_and_the_wheel_that_are_signed(directory: Path) -> None:
    published = publish(directory)
    image, chart, wheel = (call for call in published if call[0] == "cosign")
    (release,) = (call for call in published if call[0] == "gh")
    assert image[-1] == f"{REGISTRY}/curve@{IMAGE_DIGEST}"
    assert {wheel[-1], option(wheel, "--bundle")} <= set(release)
    image_check, chart_check, wheel_check = verify(directory)
    assert image_check[-1] == option(published[0], "--tag")
    assert chart_check[-1] == chart[-1] == f"{REGISTRY}/charts/curve@{CHART_DIGEST}"
    assert wheel_check[-1] == Path(wheel[-1]).name
    assert option(wheel_check, "--bundle") == Path(option(wheel, "--bundle")).name


def test_guide_accepts_only_the_identity_of_the_workflow_that_signs(directory: Path) -> None:
    (workflow,) = (path for path in (ROOT / ".github/workflows").iterdir() if "make publish-" in path.read_text())
    identity = f"https://github.com/team/curve/{workflow.relative_to(ROOT)}@refs/tags/v{VERSION}"
    for call in verify(directory):
        assert option(call, "--certificate-identity") == identity
        assert option(call, "--certificate-oidc-issuer") == "https://token.actions.githubusercontent.com"
    for job in yaml.safe_load(workflow.read_text())["jobs"].values():
        if "make publish-" in str(job):
            assert job["permissions"]["id-token"] == "write" and "cosign-installer" in str(job)
