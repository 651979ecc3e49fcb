"""The schedulers, which decide how to repair and balance copysets. This package performs no I/O.

Each scheduler takes a `view.model.ClusterView` and returns the steps to start now. It registers each step in the view,
so that later decisions of the same run account for it. A copyset has at most one step at a time.

`mds.scheduler_loop` runs them in order of urgency:

- `recover` replaces replicas that are offline, lost or corrupt.
- `replica_count` adds missing replicas and removes surplus ones.
- `relocation` drains chunkservers and spreads replicas over zones.
- `copyset_balance` balances data and copysets.
- `leader_balance` balances Raft leaders.

The first three choose the disk for a new replica with `target_choice`.
"""
