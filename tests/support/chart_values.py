"""Test cases that set every chart value to a non-default, and a way to render many cases in one Helm run."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml

from curve_operator.controllers.cluster.parse_spec import parse_cluster
from tests.support.chart_objects import CHARTS
from tests.support.cluster_edits import EDITS
from tests.support.control_plane import program

NAMES = ("curve-operator", "curve-cluster", "curve-csi")
NAMESPACE = "curve"
WRITTEN = Path(__file__).parents[1] / "unit" / "charts" / "every_value"


def written(chart: str) -> list[Any]:
    """Return the hand-written values for a chart, with one case per YAML document."""
    return list(yaml.safe_load_all((WRITTEN / f"{chart}.yaml").read_text()))


def edited() -> list[Any]:
    """Return curve-cluster values for each entry of `cluster_edits.EDITS` that yields a valid spec."""
    specs = [edit.applied() for edit in EDITS]
    specs = [{**spec, "storage": {"useAllNodes": False, **spec["storage"]}} for spec in specs]
    metadata = {"name": "curve", "namespace": NAMESPACE, "uid": "u"}
    sound = [
        spec for spec in specs if not parse_cluster({"metadata": metadata, "spec": spec}, default_image="i").problems
    ]
    return [{"spec": spec, "storageClasses": [], "filesystem": {"enabled": False}} for spec in sound]


def cases(chart: str) -> list[Any]:
    return [*written(chart), *(edited() if chart == "curve-cluster" else ())]


def render_each(chart: str, values: Sequence[Any]) -> list[str]:
    """Render a chart once for each set of values, in a single Helm run that uses aliased subcharts."""
    aliases = [f"case{number:04}" for number in range(len(values))]
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, "charts", chart)
        shutil.copytree(CHARTS / chart, copy)
        version = yaml.safe_load((copy / "Chart.yaml").read_text())["version"]
        needs = [{"name": chart, "version": version, "alias": alias} for alias in aliases]
        above = {"apiVersion": "v2", "name": "all", "version": "1.0.0", "dependencies": needs}
        Path(directory, "Chart.yaml").write_text(json.dumps(above))
        command = [program("helm"), "template", "release", directory, f"--namespace={NAMESPACE}", "--values=-"]
        given = json.dumps(dict(zip(aliases, values, strict=True)))
        done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    texts: dict[str, list[str]] = {alias: [] for alias in aliases}
    _, *parts = re.split(r"(?m)^---\n# Source: all/charts/(case\d+)/.*\n", done.stdout)
    for alias, text in zip(parts[::2], parts[1::2], strict=True):
        texts[alias].append(text.replace(alias, chart).strip())
    return ["\n---\n".join(sorted(texts[alias])) for alias in aliases]


def objects(text: str) -> list[dict[str, Any]]:
    return [document for document in yaml.load_all(text, yaml.CSafeLoader) if document]
