"""Render the Helm charts into Kubernetes objects."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.support.control_plane import program

CHARTS = Path(__file__).resolve().parents[2] / "charts"


def rendered(chart: str, namespace: str, values: Any = None, *flags: str) -> list[dict[str, Any]]:
    command = [program("helm"), "template", chart, CHARTS / chart, f"--namespace={namespace}", "--values=-", *flags]
    done = subprocess.run(command, input=json.dumps(values or {}), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return [document for document in yaml.load_all(done.stdout, yaml.CSafeLoader) if document]
