"""The Kubernetes backend of the web dashboard in `curve_storage.dashboard`, which runs in a pod of its own.

`access` asks the API server who a user is and what they may do, `source` and `databases` collect the cluster's state,
`actions` makes changes, and `recovery` finds and restores deleted PVCs.
"""
