"""The daemon that keeps names, attributes and records of file systems, on the `replica` layer.

main, daemon, config     the program
service                  requests of the data port → log and queries
replicas, machine        a copyset as a raft state machine; `transfer`: its copies
commands, queries        what is done for each request; `sessions`: exactly once
names, attributes, acl, contents, locks, trees, sweep      the rules, without I/O of their own
leases, journaled        nodes that one mount has alone, and its changes of them; `recalls`: when another wants one
exports, loading, check, replay      for `curve fs dump`, `import`, `fsck`, `waldump`
partition, keys          one command's view of the keys
engine                   RocksDB; `backlog`, `full_disk`: while it has no space
"""
