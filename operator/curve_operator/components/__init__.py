"""The components of a cluster: one module for each kind of daemon. No module performs I/O.

`etcd`, `mds`, `chunkserver`, `metaserver` and `snapshotclone` each parse their section of the spec and implement the
`base.Component` protocol. `fs_worker` and `dashboard` each plan one Deployment. They do not implement the protocol,
because no other daemon waits for them.

`replica_server` and `pool_creation` have what chunkservers and metaservers share. `disruption_budget` plans the one
PodDisruptionBudget of all daemons with data on a node, from their `availability`. `daemon_placement` computes where all
daemons run. `local_pools` plans the chunkservers of local pools, after all components.
"""

from curve_operator.components import chunkserver, etcd, mds, metaserver, snapshotclone
from curve_operator.components.base import Component

COMPONENTS: tuple[Component, ...] = (etcd, mds, chunkserver, metaserver, snapshotclone)
"""All components, in the order in which they are upgraded."""
