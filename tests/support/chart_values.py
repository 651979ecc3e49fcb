"""Test cases that set every chart value to a non-default, and a way to render many cases in one Helm run."""

import base64
import json
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from testkit.installation.helm_values import merged
from tests.support.chart_objects import CHART, PARTS
from tests.support.cluster_edits import EDITS
from tests.support.control_plane import program

NAMESPACE = "curve"
WRITTEN = Path(__file__).parents[1] / "unit" / "charts" / "every_value"
DEFAULTS = yaml.load((CHART / "values.yaml").read_text(), yaml.CSafeLoader)
# This template renders the others with each set of values. Its result is a comment, which Helm need not parse.
_EACH = r"""
{{- $texts := list }}
{{- range $values := .Files.Get "cases.json" | fromJsonArray }}
{{- $context := merge (dict "Values" $values) (pick $ "Release" "Chart" "Capabilities" "Files") }}
{{- $parts := list }}
{{- range $.Files.Lines "templates.txt" }}{{ $parts = append $parts (include . $context) }}{{ end }}
{{- $texts = append $texts (join "\n---\n" $parts) }}
{{- end }}
# {{ toJson $texts | b64enc }}
"""


def of_part(part: str, values: Any) -> dict[str, Any]:
    """Return chart values that enable only `part`, and give it `values`."""
    return {**{each: {"enabled": False} for each in PARTS}, part: values}


def written() -> list[Any]:
    """Return the hand-written cases, one per YAML document. A part's file holds the values below its key."""

    def documents(name: str) -> list[Any]:
        return list(yaml.load_all((WRITTEN / f"{name}.yaml").read_text(), yaml.CSafeLoader))

    return [*documents("shared"), *(of_part(part, each) for part in PARTS for each in documents(part))]


def edited() -> list[Any]:
    """Return chart values for each entry of `cluster_edits.EDITS` that yields a valid spec."""
    specs = [edit.applied() for edit in EDITS]
    metadata = {"name": "curve", "namespace": NAMESPACE, "uid": "u"}
    sound = [
        spec
        for spec in specs
        if not parse_cluster(
            from_manifest(CurveCluster, {"metadata": metadata, "spec": spec}), default_image="i"
        ).problems
    ]
    return [
        of_part("cluster", {"spec": spec, "storageClasses": [], "filesystem": {"enabled": False}}) for spec in sound
    ]


def cases() -> list[Any]:
    return [*written(), *edited()]


def render_each(values: Sequence[Any]) -> list[str]:
    """Render the chart once for each set of values, in a single Helm run that does not check the schema."""
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(shutil.copytree(CHART, Path(directory, "curve"), ignore=shutil.ignore_patterns("NOTES.txt")))
        # Helm renders a template whose name begins with an underscore only when another one includes it.
        hidden = [path.rename(path.with_name(f"_{path.name}")) for path in sorted(copy.glob("templates/**/*.yaml"))]
        # The checks would refuse the default image, which has no registry.
        names = [str(path.relative_to(directory)) for path in hidden if path.name != "_checks.yaml"]
        (copy / "templates.txt").write_text("\n".join(names))
        (copy / "cases.json").write_text(json.dumps([merged(DEFAULTS, each) for each in values]))
        (copy / "templates" / "each.yaml").write_text(_EACH)
        command = [program("helm"), "template", "release", copy, f"--namespace={NAMESPACE}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return list(json.loads(base64.b64decode(done.stdout.split()[-1])))
