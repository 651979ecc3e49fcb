"""The client of a file system.

administration           making, deleting, quota; `trees`: directories with a quota of their own
dumps, fsck              export and import, the check
filesystem               one mount: what the kernel asks, in its terms; `chores`: what it does beside
open_file, locking       one file while it is open
staging, handles         what a successor finds in the mount's folder
content, objects         records → bytes; `extents`: what shows where ranges overlap
cache, cached_file       contents on the node's disk; `mirror`: of those that the kernel reads by itself
partitions, grant        requests to metaservers, exactly once; the token for them
behind                   write-behind: `lease` with its `journal` and its copy of nodes, `held`; `lease_policy`
"""
