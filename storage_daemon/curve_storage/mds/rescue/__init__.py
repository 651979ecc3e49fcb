"""Continue from a minority of replicas, after an administrator has declared the other disks lost.

`lost_disks` selects the disks and stores the declaration. `survivors` decides, without I/O, what becomes of each
copyset. `procedure` carries that out, and uses `volumes` and `filesystems` to fence the clients, whose caches may hold
writes that the survivor lacks.

See docs/concepts/consistency-and-durability.md, "Rescue from a minority".
"""
