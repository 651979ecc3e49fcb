"""Simulated machines on which unmodified daemons run in one thread, in virtual time.

`loop` schedules one asyncio event loop per process. `network`, `rpc` and `etcd` simulate communication; `disk`, `file`
and `operating_system` simulate storage, including power loss. `patches` redirects the product's system access to them.
Nothing may depend on real time or on unseeded randomness.
"""
