"""Paths and helpers that the configuration files of all daemons share."""

import json
from typing import Any

import yaml

from curve_operator.model.settings import ClusterSettings
from curve_storage.crypto import keyring

DATA_PATH = "/data"
_DUMPER: Any = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
MAX_POOL_PERCENT = 95
"""The largest share of a disk used for chunk files. The rest is for the write-ahead log and copyset state."""
TLS = {"ca": "/etc/curve/tls/ca.crt", "cert": "/etc/curve/tls/tls.crt", "key": "/etc/curve/tls/tls.key"}
ETCD_TLS = {
    "ca": "/etc/curve-etcd-tls/ca.crt",
    "cert": "/etc/curve-etcd-tls/tls.crt",
    "key": "/etc/curve-etcd-tls/tls.key",
}
# The user's master keys, which encrypt data.
ENCRYPTION_KEYS = f"/etc/curve-keys/{keyring.SECRET_KEY}"
# The keys that sign tokens, which the operator manages.
KEYRING = "/etc/curve/keyring/keyring.json"


def owner_json(settings: ClusterSettings, cluster_id: str, *, served: bool = False) -> str:
    """Return the `owner.json` file that tells `curve-operator disk` which cluster a disk belongs to.

    Args:
        settings: The cluster's settings.
        cluster_id: The ID that the MDS reported, or "" if it has not replied yet.
        served: Whether a disk at this path has already been in service. If so, `wipeDevices` no longer applies: foreign
            data found there is not the data that the administrator agreed to lose.
    """
    owner = {"name": f"{settings.namespace}/{settings.name}", "clusterId": cluster_id, "uid": settings.uid}
    return json.dumps({**owner, "served": True} if served else owner)


def client_yaml(settings: ClusterSettings) -> str:
    """Return the configuration file with which clients connect to the cluster."""
    return dump({"mds": settings.mds_addresses, "tls": TLS})


# The operator sets this flag of etcd, and reads it back from the command lines of the members.
ETCD_TOKEN_FLAG = "initial-cluster-token"


def merge(base: dict[str, Any], extra: dict[str, Any]) -> dict[str, Any]:
    """Merge two configurations recursively. Values in `extra` take precedence."""
    result = dict(base)
    for key, value in extra.items():
        present = result.get(key)
        result[key] = merge(present, value) if isinstance(present, dict) and isinstance(value, dict) else value
    return result


def dump(config: dict[str, Any]) -> str:
    text: str = yaml.dump(config, Dumper=_DUMPER, sort_keys=False)
    return text
