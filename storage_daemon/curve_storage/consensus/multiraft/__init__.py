"""Run many Raft groups over one write-ahead log, leaving the network, timers and batch writes to the caller.

`engine.MultiRaftEngine` routes inputs to the Raft core of each `group.Group`, merges the output of all cores into one
log batch and one message list per peer, and applies committed entries. In a server it is driven by `consensus.host`;
simulations drive it directly. `replica_start` starts a group from its durable state, and `status` describes it.
`requests` handles its pending proposals and reads.
`overwrite_gate` delays the commands that could overwrite the payload of an uncommitted entry.

A problem of one replica does not stop the others. A damaged replica is taken out of its group, and one that needs a
newer version stops applying entries but keeps voting (`version_halt`). A stalled disk affects all groups, which then
give up their leaderships (`disk_stall`).
"""
