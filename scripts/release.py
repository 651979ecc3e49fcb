"""Check a release's tag, and build its chart and wheel. The release targets of the Makefile run this script."""

import argparse
import json
import re
import shutil
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from curve_operator.components import etcd
from curve_storage.errors import CurveError, FailedPrecondition, InvalidArgument
from testkit.testcluster.command import run
from testkit.testcluster.images import wheel
from testkit.testcluster.paths import REPOSITORY, ClusterPaths

OUTPUT = REPOSITORY / "build" / "release"
# Without a dot or a port in the first component, Docker would take it for a user on Docker Hub.
_REGISTRY = re.compile(r"[a-z0-9-]+[.:][a-z0-9.:-]+(/[a-z0-9._-]+)*")


def read_version(repository: Path = REPOSITORY) -> str:
    """Return Curve's version, which is set only in pyproject.toml."""
    return str(tomllib.loads((repository / "pyproject.toml").read_text())["project"]["version"])


def outdated_charts(repository: Path = REPOSITORY) -> dict[Path, str]:
    """Return the correct text of each Chart.yaml that does not have Curve's version."""
    version = read_version(repository)
    outdated = {}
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


def package_chart(helm: Path, registry: str, output: Path, *, pin: bool = False) -> Path:
    """Package the Helm chart so that it pulls Curve's image from `registry` by default. Return the archive's path.

    With `pin`, each default image gets the digest that its registry reports, so Curve's image must be published.
    """
    if not _REGISTRY.fullmatch(registry):
        raise InvalidArgument(
            f"cannot package the chart for the registry {registry!r}, which is not a host with an optional path",
            where="REGISTRY",
            todo="Pass a value such as REGISTRY=registry.example.com/team. On GitHub, set the variable REGISTRY_HOST.",
        )
    with tempfile.TemporaryDirectory() as directory:
        chart = shutil.copytree(REPOSITORY / "charts" / "curve", Path(directory, "curve"))
        values = chart / "values.yaml"
        values.write_text(_with_value(values.read_text(), ("image", "registry"), registry))
        if pin:
            _pin_images(chart)
        run([helm, "package", chart, "--destination", output], todo="Run `make chart`, which installs Helm.")
    return output / f"curve-{read_version()}.tgz"


def _pin_images(chart: Path) -> None:
    """Append a digest to each default tag. A default for the value `digest` would override a tag that a user sets."""
    values = chart / "values.yaml"
    text = values.read_text()
    for path, image in _find_images(yaml.safe_load(text)):
        tag = image["tag"] or read_version()
        digest = _resolve_digest(f"{image['registry']}/{image['repository']}:{tag}")
        text = _with_value(text, (*path, "tag"), f"{tag}@{digest}")
    values.write_text(text)
    template = chart / "templates" / "cluster" / "_helpers.tpl"
    name = etcd.DEFAULT_IMAGE.partition("/")[2]
    template.write_text(template.read_text().replace(name, f"{name}@{_resolve_digest(etcd.DEFAULT_IMAGE)}"))


def _find_images(values: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    if isinstance(values, dict):
        if "repository" in values:
            yield path, values
        for key, value in values.items():
            yield from _find_images(value, (*path, key))


def _resolve_digest(image: str) -> str:
    """Return the digest of an image for all of its platforms."""
    command = ["docker", "buildx", "imagetools", "inspect", image, "--format", "{{json .Manifest}}"]
    return str(json.loads(run(command, todo="Run `make publish-image` first, and log in to the registry."))["digest"])


def _with_value(values: str, path: tuple[str, ...], text: str) -> str:
    """Set a string in the text of a values file, keeping the comments that `helm show values` prints."""
    node: Any = yaml.compose(values)
    for name in path:
        node = next(value for key, value in node.value if key.value == name)
    return f'{values[: node.start_mark.index]}"{text}"{values[node.end_mark.index :]}'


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
    chart = commands.add_parser("chart", help="package the chart for the image in a registry")
    chart.add_argument("registry")
    chart.add_argument("--pin", action="store_true", help="pin all images to their current digests")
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
                print(package_chart(ClusterPaths.default().bin / "helm", arguments.registry, OUTPUT, pin=arguments.pin))
            case "wheel":
                print(build_wheel(OUTPUT))
    except CurveError as error:
        sys.exit(f"release: error: {error}")


if __name__ == "__main__":
    main()
