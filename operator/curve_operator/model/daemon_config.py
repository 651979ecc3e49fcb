"""What the configuration files of all daemons have in common. Pure."""

from __future__ import annotations

import json
from typing import Any

import yaml

from curve_operator.model.settings import Settings

DATA = "/data"
_DUMPER: Any = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
MAX_PERCENT = 95
"""The rest of a disk is for the log and for copysets' state."""
TLS = {"ca": "/etc/curve/tls/ca.crt", "cert": "/etc/curve/tls/tls.crt", "key": "/etc/curve/tls/tls.key"}
ETCD_TLS = {
    "ca": "/etc/curve-etcd-tls/ca.crt",
    "cert": "/etc/curve-etcd-tls/tls.crt",
    "key": "/etc/curve-etcd-tls/tls.key",
}
KEYRING = "/etc/curve/keyring/keyring.json"


def owner_json(settings: Settings, cluster_id: str, *, served: bool = False) -> str:
    """Whose the disk is, for `curve-operator disk`. cluster_id: "" until the MDS has answered.

    served: a disk of this name has, so that whatever else is found there is not what `wipeDevices` meant."""
    owner = {"name": f"{settings.namespace}/{settings.name}", "clusterId": cluster_id, "uid": settings.uid}
    return json.dumps({**owner, "served": True} if served else owner)


def client_yaml(settings: Settings) -> str:
    config: dict[str, Any] = {"mds": settings.mds_addresses}
    if settings.tls:
        config["tls"] = TLS
    return dump(config)


TOKEN = "initial-cluster-token"


def merge(base: dict[str, Any], extra: dict[str, Any]) -> dict[str, Any]:
    """`extra` wins, section by section."""
    result = dict(base)
    for key, value in extra.items():
        present = result.get(key)
        result[key] = merge(present, value) if isinstance(present, dict) and isinstance(value, dict) else value
    return result


def dump(config: dict[str, Any]) -> str:
    text: str = yaml.dump(config, Dumper=_DUMPER, sort_keys=False)
    return text
