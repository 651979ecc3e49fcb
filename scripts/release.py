"""Check a release's tag, and build its chart and wheel. The release targets of the Makefile run this script."""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

import yaml

from curve_storage.errors import CurveError, FailedPrecondition, InvalidArgument
from e2e.testcluster.command import run
from e2e.testcluster.images import wheel
from e2e.testcluster.paths import REPOSITORY, ClusterPaths

OUTPUT = REPOSITORY / "build" / "release"
# Without a dot or a port in the first component, Docker would take it for a user on Docker Hub.
_REGISTRY = re.compile(r"[a-z0-9-]+[.:][a-z0-9.:-]+(/[a-z0-9._-]+)*")


def read_version(repository: Path = REPOSITORY) -> str:
    """Return Curve's version, which is set only in pyproject.toml."""
    return str(tomllib.loads((repository / "pyproject.toml").read_text())["project"]["version"])


def outdated_charts(repository: Path = REPOSITORY) -> dict[Path, str]:
    """Return the correct text of each Chart.yaml that does not have Curve's version."""
    version, outdated = read_version(repository), {}
    for file in sorted(repository.glob("charts/*/Chart.yaml")):
        text = re.sub(r"(?m)^version: .*", f"version: {version}", file.read_text())
        # The appVersion of a database chart is the version of its database.
        if file.parent.name == "curve":
            text = re.sub(r"(?m)^appVersion: .*", f'appVersion: "{version}"', text)
        if text != file.read_text():
            outdated[file] = text
    return outdated


def check_tag(tag: str, repository: Path = REPOSITORY) -> None:
    """Raise FailedPrecondition unless the tag, pyproject.toml and the charts have the same version."""
    version = read_version(repository)
    if tag != f"v{version}":
        raise FailedPrecondition(
            f"cannot release the tag {tag!r}, because the version is {version}",
            where="pyproject.toml",
            todo=f"Use the tag v{version} (TAG=v{version}), or change the version and tag that commit.",
        )
    if outdated := outdated_charts(repository):
        raise FailedPrecondition(
            f"cannot release the tag {tag!r}, because a chart has another version",
            where=", ".join(str(file.relative_to(repository)) for file in outdated),
            todo="Run `make chart-versions`, commit the result and tag that commit.",
        )


def package_chart(helm: Path, registry: str, output: Path) -> Path:
    """Package the chart with `registry` as the default registry of Curve's image, and return the archive."""
    if not _REGISTRY.fullmatch(registry):
        raise InvalidArgument(
            f"cannot package the chart for the registry {registry!r}, which is not a host with an optional path",
            where="REGISTRY",
            todo="Pass a value such as REGISTRY=registry.example.com/team. On GitHub, set the variable REGISTRY_HOST.",
        )
    with tempfile.TemporaryDirectory() as directory:
        chart = shutil.copytree(REPOSITORY / "charts" / "curve", Path(directory, "curve"))
        values = chart / "values.yaml"
        values.write_text(_with_registry(values.read_text(), registry))
        run([helm, "package", chart, "--destination", output], todo="Run `make chart`, which installs Helm.")
    return output / f"curve-{read_version()}.tgz"


def _with_registry(values: str, registry: str) -> str:
    """Set `image.registry` in the text of a values file, keeping the comments that `helm show values` prints."""
    node: Any = yaml.compose(values)
    for name in ("image", "registry"):
        node = next(value for key, value in node.value if key.value == name)
    return f'{values[: node.start_mark.index]}"{registry}"{values[node.end_mark.index :]}'


def build_wheel(output: Path) -> Path:
    """Build the wheel and return it. It is pure Python, so that it installs on every platform."""
    output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as directory:
        (built,) = wheel.build(ClusterPaths.default(), Path(directory), compiled=False).glob("*.whl")
        return Path(shutil.copy(built, output))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("chart-versions", help="copy the version into the charts")
    commands.add_parser("check", help="check that a tag matches the version").add_argument("tag")
    commands.add_parser("chart", help="package the chart for the image in a registry").add_argument("registry")
    commands.add_parser("wheel", help="build the wheel")
    arguments = parser.parse_args()
    try:
        match arguments.command:
            case "chart-versions":
                for file, text in outdated_charts().items():
                    file.write_text(text)
            case "check":
                check_tag(arguments.tag)
            case "chart":
                print(package_chart(ClusterPaths.default().bin / "helm", arguments.registry, OUTPUT))
            case "wheel":
                print(build_wheel(OUTPUT))
    except CurveError as error:
        sys.exit(f"release: error: {error}")


if __name__ == "__main__":
    main()
