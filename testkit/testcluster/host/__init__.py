"""Host resources of the test cluster: processes, cgroups, network namespaces and loop devices.

A single `supervisor` process owns all other processes, which die with it. `state` records what startup has done.
`teardown` finds resources by inspecting the host, so it also works after a crash.
"""
