"""Planning logic that several components share. Functions take the observed state and add to a plan, without I/O.

- `manifests` builds the desired Kubernetes objects, and `rollout` applies changes one failure domain at a time.
- `scale_in` drains the removed disks of a `disk_set`, unless `drain_blockers` or `pool_shortage` finds a reason not to.
  `disk_release` then deletes their daemons.
- `chunkserver_placement` gives each disk a chunkserver, and `pool_zones` chooses its zone.
- `zone_spread`, `mds_spread` and `metaserver_placement` put replicas and pods on separate nodes. The last starts from
  the `existing_metaservers`, and adds new ones at `metaserver_locations`.

A change to a rendered pod template restarts the pods of every existing cluster when the operator is upgraded.
"""
