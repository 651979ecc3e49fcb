"""Integration tests of Raft hosts with real sockets and log files."""
