"""Generic Kubernetes support that does not depend on what the controllers do.

`client` reads and changes objects through `curve_kube`, and `work_queue` schedules reconciles.
`drift`, `secrets` and `termination_message` interpret objects without I/O.
"""
