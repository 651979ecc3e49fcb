"""Microbenchmarks for single components: the Raft core, the wire protocol and the kernel's page cache."""
