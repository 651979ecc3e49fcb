"""The CSI drivers of Curve: `block` for block volumes and `fs` for the shared file system.

One program (`main`, `options`) runs the controller service, the node service or both, for one driver or both. The
controller services call the MDS. The node services leave attaching and mounting to the node's volume host and keep no
state of their own, so a plugin can be restarted at any time without affecting I/O.

Both drivers use `spec` (rules of the CSI specification), `server` (gRPC plumbing), `host` (mounts, commands and the
volume host), `kube` (the Kubernetes API) and `snapshots`. `recovery` runs in the controller, and moves pods off failed
nodes, dead mounts and broken volumes.
"""

import curve_storage as curve_storage  # first of all: it sets what gRPC reads at its import
