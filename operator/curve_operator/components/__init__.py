"""The kinds of daemons that a cluster runs, one module each; `base.Role` says what such a module has."""

from curve_operator.components import chunkserver, etcd, mds, metaserver
from curve_operator.components.base import Role

ROLES: tuple[Role, ...] = (etcd, mds, chunkserver, metaserver)
"""In the order of an upgrade."""
