"""Planning of membership changes for the etcd that the operator runs for a cluster. No module performs I/O.

etcd itself is the authority on who is a member. The operator stores what etcd does not know (the node that holds each
member's data, and how the member may start) in a ConfigMap.

- `member_list` defines that stored list.
- `member_sync` updates it from etcd's replies and the state of the pods, which `context` evaluates. `bootstrap`
  chooses the first members, and `downtime` tracks for how long each has been down.
- `next_change` chooses at most one change for each reconcile, with the rules of `lost_members`, `scaling` and
  `defragmentation`. `changes` builds the request.
- `placement` chooses the nodes of members.
- `rescue` restarts etcd from a surviving member after its majority was lost.
- `data_adoption` handles a resource that is recreated over existing data.

A member's name is never reused, a new member joins as a learner, and a member that has run never restarts without its
data.
"""
