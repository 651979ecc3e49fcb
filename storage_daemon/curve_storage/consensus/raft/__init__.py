"""The Raft algorithm for one member of one group, without I/O, timers or threads.

Start with `core.Raft`. The caller passes in messages, proposals and the current time, and receives a `messages.Ready`
that says what to send, persist and apply. The same code therefore runs in servers and in deterministic simulations.

The implementation follows Ongaro's dissertation:

- `election`: leader election with pre-vote (§3.4, §9.6).
- `leader`, `replication`, `progress` and `follower`: pipelined log replication (§3.5, §10.2) and check-quorum (§6.2).
- `membership` and `quorum`: membership changes with learners and joint consensus (§4.2, §4.3).
- `reads`: linearizable reads with a read index or a leader lease (§6.4).
- `leader_transfer`: leadership transfer (§3.10).
- `log`, `outbox`, `output`, `messages` and `clock`: the state and types that these share.

There are two extensions. `hibernation` suspends the heartbeats of idle groups, and `slow_disk` makes a leader step down
if its disk is far slower than those of its followers.

No message is sent before the term and vote that it reveals are durable. An entry is acknowledged, counted towards a
quorum and applied by a member only once it is durable on that member's disk.
"""
