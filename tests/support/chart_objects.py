"""Render the Helm charts into Kubernetes objects."""

import json
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.support.control_plane import program

CHARTS = Path(__file__).resolve().parents[2] / "charts"
CHART = CHARTS / "curve"
PARTS = ("operator", "cluster", "csi")
REGISTRY = "registry.example.com"


def only(*parts: str) -> str:
    """Return the Helm flag that disables all other parts of the chart `curve`."""
    return "--set=" + ",".join(f"{each}.enabled={str(each in parts).lower()}" for each in PARTS)


def manifests(chart: str | Path, namespace: str, values: Any = None, *flags: str) -> str:
    """Render a chart, given by name or path, to text. Its image comes from REGISTRY unless `values` has `image`."""
    path = CHARTS / chart
    command = [str(program("helm")), "template", path.name, str(path), f"--namespace={namespace}", "--values=-", *flags]
    given = json.dumps({"image": {"registry": REGISTRY}, **(values or {})})
    done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def objects(text: str) -> list[dict[str, Any]]:
    return [document for document in yaml.load_all(text, yaml.CSafeLoader) if document]


def rendered(chart: str | Path, namespace: str, values: Any = None, *flags: str) -> list[dict[str, Any]]:
    return objects(manifests(chart, namespace, values, *flags))
