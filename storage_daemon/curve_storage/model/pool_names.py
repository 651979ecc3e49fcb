"""The names of pools and of their nodes: the defaults, the rule for names, and the names of local pools.

A *local pool* has one replica, on the disks of one node. It is named `<pool>@<node>`, so every component that knows a
volume's pool also knows whether the volume is local.
"""

import hashlib
import re

DEFAULT_POOL = "default"
DEFAULT_META_POOL = "fs_meta"
"""The pool of the metaservers. The underscore makes it invalid as the name of a block pool in a CurveCluster."""
MAX_POOL_NAME_LENGTH = 24
"""The limit without the node. A pool's name is part of the CSI IDs of its volumes and snapshots, which are limited."""
_MAX_NODE_LENGTH = 23
_HASH_LENGTH = 8
_NODE_PATTERN = rf"[A-Za-z0-9_-]{{1,{_MAX_NODE_LENGTH}}}"
POOL_NAME_PATTERN = rf"^[A-Za-z0-9_-]{{1,{MAX_POOL_NAME_LENGTH}}}(@{_NODE_PATTERN})?$"


def machine_of(server: str, zone: str) -> str:
    """Return the name of a server's physical machine.

    A server belongs to exactly one zone, so a machine that simulates several zones registers as `<machine>-zone1` in
    `zone1`, and so on.
    """
    is_simulated = zone.startswith("zone") and zone[4:].isdecimal()
    return server.removesuffix(f"-{zone}") if is_simulated else server


def short_node_name(node: str) -> str:
    """Return the form of a Kubernetes node name that is valid in a pool name and as a label value.

    A name that is too long or contains dots is shortened, and gets a hash. A result is its own short form.
    """
    if re.fullmatch(_NODE_PATTERN, node):
        return node
    start = node.split(".")[0][: _MAX_NODE_LENGTH - _HASH_LENGTH - 1]
    return f"{start}_{hashlib.sha256(node.encode()).hexdigest()[:_HASH_LENGTH]}"


def local_pool_name(pool: str, node: str) -> str:
    """Return the name of the local pool that the disks of `pool` on one node form."""
    return f"{pool}@{short_node_name(node)}"


def is_local_pool(name: str) -> bool:
    """Return whether this is the name of a local pool."""
    return "@" in name


def split_pool_name(name: str) -> tuple[str, str]:
    """Return the name that StorageClasses use for a pool, and its short node name, or "" unless it is local."""
    pool, _, node = name.partition("@")
    return pool, node
