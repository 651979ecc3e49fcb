"""The data of one cluster reconcile. No module performs I/O.

- Desired state: `settings`, parsed with `spec_reader`.
- Observed state: `observed`, `owned_objects`, `etcd_status`, `daemon_ids` and `replacement`.
- Results of planning: `placement`, `daemon_config` and `actions`.
"""
