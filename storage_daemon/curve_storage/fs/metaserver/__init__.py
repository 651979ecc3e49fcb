"""The daemon that keeps names, attributes and records of file systems, on the `replica` layer. Its rules: `metadata`.

main, daemon, config     the program
service                  requests of the data port → log and queries
replicas, machine        a copyset as a raft state machine; `transfer`: its copies
recalls                  tells a mount that another wants its lease
exports, replay          for `curve fs dump` and `waldump`
engine                   RocksDB; `backlog`, `full_disk`: while it has no space
"""
