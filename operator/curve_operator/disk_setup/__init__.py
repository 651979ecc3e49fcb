"""The `curve-operator disk` program, which runs in pods on the storage nodes rather than in the operator.

`main` prepares, mounts and wipes disks, and refuses those that hold other data. `store_owner` reads which cluster a
store belongs to, and `device_lock` prevents two processes from using the same disk. `survey` finds and
erases the data of earlier clusters, and `report` defines its result.
"""
