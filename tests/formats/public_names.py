"""List the names that users depend on, as lines of `declarations.txt`.

Each line starts with the kind of the name:

- `metric`: a Prometheus metric, as the code declares it.
- `status`: a condition type, condition reason, event reason or phase. `{}` stands for a part computed at run time.
- `config`: a key in a configuration file, after the name of its model.
- `field`: the encoded name of a field, after the name of its msgspec struct. Only the structs that are encoded by name
  and have no sample in `records.txt` are listed, such as those of the JSON output.

The class names only group the lines. They are not public.
"""

import ast
import re
from collections.abc import Iterator
from importlib import import_module

import msgspec
from pydantic import BaseModel

from tests.formats.product import definitions
from tests.support.builds import ROOT

PACKAGES = tuple(path.parent for path in sorted(ROOT.glob("*/curve_*/__init__.py")))

_METRIC_FACTORY = re.compile(r"(counter|gauge|histogram|latenc\w+|\w+MetricFamily)$", re.IGNORECASE)
_STATUS_SOURCES = re.compile(r"curve_operator\.(?!kube|api\.crd|api\.kinds)|curve_csi\.recovery")
_STATUS_WORD = re.compile(r"(\{\})?[A-Z][a-z][A-Za-z0-9]*(\{\})?")
_KUBERNETES_WORDS = {
    "Always", "AlwaysAllow", "CertificateSigningRequest", "ConfigMap", "ContainerCreating", "CronJob", "DaemonSet",
    "Deployment", "DirectoryOrCreate", "Event", "Exists", "FallbackToLogsOnError", "False", "IfNotPresent",
    "IgnoreExtraneous", "In", "Job", "Lease", "Never", "NoExecute", "NoSchedule", "Node", "Normal", "NotIn", "Opaque",
    "PersistentVolume", "PersistentVolumeClaim", "Pod", "PodDisruptionBudget", "PodInitializing", "ReadWriteOnce",
    "RuntimeDefault", "Secret", "Service", "StatefulSet", "StorageClass", "SubjectAccessReview", "TokenReview", "True",
    "VolumeAttachment", "VolumeSnapshot", "VolumeSnapshotClass", "VolumeSnapshotContent", "Warning",
}  # fmt: skip


def collect() -> list[str]:
    """Return the sorted lines for the present code."""
    names: set[str] = set()
    for package in PACKAGES:
        for path in package.rglob("*.py"):
            if "_pb2" in path.name or path.stem == "__main__":
                continue
            module = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
            tree = ast.parse(path.read_text())
            names.update(f"metric {name}" for name in _find_metrics(tree))
            if _STATUS_SOURCES.match(module):
                names.update(f"status {name}" for name in _find_status_words(tree))
            # The operator's models are already checked in, as the CRDs.
            if package.name not in ("curve_operator", "curve_kubectl"):
                names.update(_find_model_fields(module))
    return sorted(names)


def _template(node: ast.AST) -> str:
    """Return the text of a string literal with `{}` for each interpolation, or "" for any other node."""
    if isinstance(node, ast.JoinedStr):
        return "".join(_template(part) or "{}" for part in node.values)
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def _find_metrics(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and node.args:
            name = _template(node.args[0])
            if name.startswith("curve_") and _METRIC_FACTORY.search(ast.unparse(node.func)):
                yield name


def _find_status_words(node: ast.AST) -> Iterator[str]:
    """Yield every CamelCase string literal, except those in comparisons and Kubernetes' own words.

    Reasons reach a condition or event through constants, tables and helper functions, so they are recognized by their
    spelling. This also lists a few words that are not reasons.
    """
    if text := _template(node):
        if _STATUS_WORD.fullmatch(text) and text not in _KUBERNETES_WORDS:
            yield text
    elif not isinstance(node, ast.Compare):
        for child in ast.iter_child_nodes(node):
            yield from _find_status_words(child)


def _find_model_fields(module: str) -> Iterator[str]:
    for name, model in vars(import_module(module)).items():
        if not isinstance(model, type) or model.__module__ != module:
            continue
        if issubclass(model, BaseModel):
            yield from (f"config {model.__name__}.{field.alias or key}" for key, field in model.model_fields.items())
        elif issubclass(model, msgspec.Struct) and not model.__struct_config__.array_like:
            has_record_sample = f"{module}.{name}" in definitions()
            is_defined_by_kubernetes = module.startswith("curve_kube.")
            if not has_record_sample and not is_defined_by_kubernetes:
                yield from (f"field {model.__name__}.{field.encode_name}" for field in msgspec.structs.fields(model))
