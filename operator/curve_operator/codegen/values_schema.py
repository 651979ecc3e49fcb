"""Generate `values.schema.json` of the curve-cluster chart.

The schema of `spec` is that of the resource, so Helm rejects a misspelled field at installation.
"""

from __future__ import annotations

import json
from typing import Any

from curve_operator import names
from curve_operator.api.cluster_spec import ClusterSpec
from curve_operator.api.filesystem import FilesystemSpec
from curve_operator.api.openapi import structural

STRING: dict[str, Any] = {"type": "string"}
STRINGS: dict[str, Any] = {"type": "object", "additionalProperties": {"type": "string"}}
NAME: dict[str, Any] = {
    "type": "string",
    "maxLength": names.MAX_CLUSTER_NAME,
    "pattern": "^[a-z]([a-z0-9-]*[a-z0-9])?$",
}
PEERS: dict[str, Any] = {"type": "array", "items": {"type": "object", "minProperties": 1}}
CLASS: dict[str, Any] = {
    "name": {"type": "string", "minLength": 1},
    "default": {"type": "boolean"},
    "reclaimPolicy": {"enum": ["Delete", "Retain"]},
    "volumeBindingMode": {"enum": ["Immediate", "WaitForFirstConsumer"]},
    "allowVolumeExpansion": {"type": "boolean"},
    "mountOptions": {"type": "array", "items": STRING},
    "parameters": STRINGS,
}


def cluster_chart() -> dict[str, Any]:
    monitor = _closed({"enabled": {"type": "boolean"}, "interval": STRING, "labels": STRINGS})
    metrics = _closed({"podMonitor": monitor})
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Values of the curve-cluster chart",
        **_closed(
            {
                # A parent chart passes these two down.
                "enabled": {"type": "boolean"},
                "global": {"type": "object"},
                "name": NAME,
                "spec": _strict(structural(ClusterSpec)),
                "labels": STRINGS,
                "annotations": STRINGS,
                "driverName": STRING,
                "storageClasses": {
                    "type": "array",
                    "items": _closed(
                        {**CLASS, "allowedTopologies": {"type": "array", "items": {"type": "object"}}}, ["name"]
                    ),
                },
                "xfsClass": _closed({"enabled": {"type": "boolean"}}),
                "filesystem": _closed(
                    {
                        "enabled": {"type": "boolean"},
                        "name": NAME,
                        "spec": _strict(structural(FilesystemSpec)),
                        "storageClass": _closed({"enabled": {"type": "boolean"}, **CLASS, "name": STRING}),
                    }
                ),
                "dashboardIngress": _closed(
                    {"host": STRING, "tlsSecretName": STRING, "className": STRING, "annotations": STRINGS}
                ),
                "priorityClassQuota": {"enum": ["auto", "always", "never"]},
                "networkPolicy": _closed(
                    {
                        "enabled": {"type": "boolean"},
                        "operatorNamespace": STRING,
                        "clientsFrom": PEERS,
                        "restFrom": PEERS,
                        "dashboardFrom": PEERS,
                        "metricsFrom": PEERS,
                    }
                ),
                "deletionProtection": _closed({"enabled": {"type": "boolean"}}),
                "metrics": metrics,
                # This is the name of `metrics` in release 0.1.0.
                "monitoring": metrics,
            },
            ["name", "spec"],
        ),
    }


def render() -> str:
    return json.dumps(cluster_chart(), indent=2) + "\n"


def _closed(properties: dict[str, Any], required: list[str] | None = None) -> dict[str, Any]:
    closed: dict[str, Any] = {"type": "object", "properties": properties, "additionalProperties": False}
    return {**closed, "required": required} if required else closed


def _strict(node: Any) -> Any:
    """Convert a CRD schema to plain JSON Schema that rejects unknown fields and has no Kubernetes extensions."""
    if isinstance(node, list):
        return [_strict(item) for item in node]
    if not isinstance(node, dict):
        return node
    result = {key: _strict(value) for key, value in node.items() if not key.startswith("x-kubernetes-")}
    if "properties" in node and isinstance(node["properties"], dict) and node.get("type") == "object":
        result["properties"] = {name: _strict(child) for name, child in node["properties"].items()}
        result["additionalProperties"] = False
    return result
