"""The published benchmark, which compares Curve with other storage systems (peers) on this machine.

`ceph` and `gluster` set up those systems, `systems` gives all of them one interface, and `measure` runs the jobs.
`results` is the recorded file, from which `publish` generates the tables and charts of the documentation. `libfuse`
provides an upper bound for FUSE to `bench.fs`.
"""
