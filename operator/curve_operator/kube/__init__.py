"""Generic Kubernetes support that does not depend on what the controllers do.

`client` is the API client, `leader_election` elects the active operator process, and `work_queue` schedules reconciles.
`drift`, `secrets` and `termination_message` interpret Kubernetes objects without I/O.
"""
