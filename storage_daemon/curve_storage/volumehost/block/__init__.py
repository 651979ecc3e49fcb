"""Block volumes that are attached to this node.

`attachment` manages one volume from attach to detach. `loop_search` finds its loop device, and `loop_detach` removes it
with a timeout. `orphans` cleans up mounts and devices that belong to no attached volume.

`filesystem_check` finds out whether a volume's file system has become read-only or has shut down, and `broken_volumes`
reports such volumes to the MDS. `filesystem_usage` measures how full it is.
"""
