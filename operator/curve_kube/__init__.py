"""The Kubernetes API client that the operator and the CSI drivers share.

`credentials` finds the API server and the account to use, and `client` sends the requests. `leader_election`
elects the active process. `replication` is the status of a CurveReplication.
"""
