"""Generic Kubernetes support that does not depend on what the controllers do.

`connection` sets up the client of `curve_kube`, and `work_queue` schedules reconciles.
`drift`, `secrets` and `termination_message` interpret objects without I/O.
"""
