"""Build the CustomResourceDefinitions from the API models, for the Helm hook and for `make crds`."""

from typing import Any

import yaml

from curve_operator import names
from curve_operator.api.kinds import CLUSTER, ResourceKind
from curve_operator.api.openapi import structural

HEADER = "# Generated from the models of curve_operator: change those, then run `make crds`.\n"
DEFAULT_STATUS = {
    "observedGeneration": 0,
    "phase": "Pending",
    "message": "no operator has reconciled this resource yet. If this persists, the namespace is not watched: "
    "add it to the Helm value operator.watchNamespaces",
}
"""The default status. The API server supplies it, so it appears even in namespaces that no operator watches."""
DEFAULT_SCHEDULE_STATUS = {
    **DEFAULT_STATUS,
    "message": "no operator has reconciled this schedule yet. If this persists, set the Helm value "
    "operator.snapshotSchedules.enabled",
}
DEFAULT_REPLICATION_STATUS = {
    **DEFAULT_STATUS,
    "message": "no CSI controller has reconciled this replication yet. If this persists, check that it is in the "
    "namespace of Curve's block driver",
}


def definition(resource: ResourceKind = CLUSTER) -> dict[str, Any]:
    """Return the CustomResourceDefinition of a kind as a manifest."""
    special = {names.SCHEDULE_KIND: DEFAULT_SCHEDULE_STATUS, names.REPLICATION_KIND: DEFAULT_REPLICATION_STATUS}
    status = special.get(resource.kind, DEFAULT_STATUS)
    schema = {
        "type": "object",
        "required": ["spec"],
        "description": resource.description,
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"type": "object"},
            "spec": structural(resource.spec),
            "status": {**structural(resource.status, defaults=False), "default": status},
        },
        "x-kubernetes-validations": list(resource.rules),
    }
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": f"{resource.plural}.{names.GROUP}",
            "annotations": {
                "helm.sh/resource-policy": "keep",
                "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
                "argocd.argoproj.io/sync-wave": "-1",
            },
        },
        "spec": {
            "group": names.GROUP,
            "scope": "Namespaced",
            "names": {
                "kind": resource.kind,
                "listKind": f"{resource.kind}List",
                "plural": resource.plural,
                "singular": resource.kind.lower(),
                **({"shortNames": list(resource.short_names)} if resource.short_names else {}),
                "categories": ["storage"],
            },
            "versions": [
                {
                    "name": names.VERSION,
                    "served": True,
                    "storage": True,
                    "subresources": {"status": {}},
                    "additionalPrinterColumns": [
                        {"name": name, "type": kind, "jsonPath": path, **({"priority": priority} if priority else {})}
                        for name, kind, path, priority in resource.columns
                    ],
                    "schema": {"openAPIV3Schema": schema},
                }
            ],
        },
    }


def render(resource: ResourceKind = CLUSTER) -> str:
    return HEADER + yaml.safe_dump(definition(resource), sort_keys=False, width=110)
