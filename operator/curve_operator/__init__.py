"""The Kubernetes operator of Curve, which manages `CurveCluster` and `CurveFilesystem` resources.

The operator is level-triggered. Watch events only wake a resource's worker, and each reconcile observes the full state,
computes a plan without I/O, applies it and publishes the status. All progress is stored in Kubernetes, the MDS or etcd,
so the process can be stopped at any point.

Start reading at `controllers.cluster.reconcile`. `runtime` runs the controllers, `components` has one module for each
kind of daemon, and `api` defines the resources.
"""
