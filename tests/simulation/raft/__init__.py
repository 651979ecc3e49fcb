"""Simulation of one Raft group, using the real Raft core, engine and write-ahead log (WAL).

`cluster` injects faults and client requests, `node` and `disk` simulate a member, and `model` checks Raft's safety
properties after every step.
"""
