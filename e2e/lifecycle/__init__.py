"""Lifecycle test: perform typical administrative operations on a cluster under load (`make lifecycle`).

`installation` manages the Curve installation, `scenarios` defines the operations and failures, and `settings` lists the
configuration changes. `writer` runs in the pods that `workloads` creates and logs every acknowledged write. `write_log`
finds lost writes and stalls in those logs, and `run` reports them per scenario.
"""
