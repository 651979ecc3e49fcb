"""Clients for the daemons of a cluster: `mds`, `etcd`, and the HTTP endpoints `readyz` and `credentials`.

Every call has a timeout. Status queries return a failure as data instead of raising it, so that a reconcile can still
plan and report while a daemon is down.
"""
