"""The one way in which the operator, the CSI drivers and the kubectl plugin reach Kubernetes.

`objects` has a struct for each kind, and `client` reads and changes such objects. `paging` and `responses` limit the
size of what it reads. Its requests go through a `connection`: `direct` is the one for daemons, with the account that
`credentials` finds, and `curve_kubectl.proxy` has the plugin's.

`selectors` builds the selectors of lists. `watch_cache` follows all objects of a kind, and `leader_election` elects the
active process. `replication` is the status of a CurveReplication, and `quantities` parses values such as "160Mi".
"""
