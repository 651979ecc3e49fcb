"""Non-default values for every setting that affects running daemons.

A unit test checks that they cover the fields of the CurveCluster. tests/support/cluster_edits.py changes each field
individually, against a control plane without nodes.
"""

from typing import Any

_PLACEMENT = {
    "nodeSelector": {"kubernetes.io/os": "linux"},
    "tolerations": [{"key": "example.com/storage", "operator": "Exists"}],
    "priorityClassName": "system-node-critical",
}


def _daemon(cpu: str, config: dict[str, str], **fields: Any) -> dict[str, Any]:
    resources = {"requests": {"cpu": cpu, "memory": "200Mi"}, "limits": {"memory": "4Gi"}}
    return {"resources": resources, "placement": _PLACEMENT, "config": config, **fields}


CLUSTER: dict[str, Any] = {
    "imagePullPolicy": "Never",
    "imagePullSecrets": [{"name": "registry"}],
    "logLevel": "warning",
    "placement": _PLACEMENT,
    "etcd": _daemon("30m", {"snapshot-count": "5000"}, count=5, replaceAfter=900),
    "mds": _daemon("40m", {"heartbeat.offline_after": "900"}, count=2, httpPort=7001),
    "storage": _daemon(
        "150m", {"open_chunks": "999"}, port=8300, httpPort=8301, wipeDevices=True, rebuildBytesPerSecond="300Mi"
    ),
    "metaserver": _daemon("160m", {"cache_size": "96Mi"}, port=6810, httpPort=6811),
}
CHANGES: tuple[dict[str, Any], ...] = (
    {"operator": {"logLevel": "warning", "httpPort": 8081}, "networkPolicy": {"metricsFrom": []}},
    {"cluster": {"spec": CLUSTER, "filesystem": {"spec": {"quota": {"size": "900Mi", "files": 100000}}}}},
    {"cluster": {"spec": {"etcd": {"count": 3}, "mds": {"count": 3}}}},
    {
        "csi": {
            "logLevel": "warning",
            "controller": {"httpPort": 9818},
            "node": {"httpPort": 9828, "maxVolumes": 20},
            "volumehost": {"httpPort": 9101, "fileCache": {"size": "1Gi"}, "resources": {"requests": {"cpu": "200m"}}},
            "nodeLoss": {"afterSeconds": 35},
        }
    },
)
"""The Helm values to apply, in order."""
