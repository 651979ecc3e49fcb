"""The rules of a file system's names, attributes and records, without I/O, clock or chance. Metaservers run them on
their database, and a mount on its copy of what it has under a lease.

commands, queries        what is done for each request; `sessions`: exactly once
names, attributes, acl, contents, locks, trees, sweep      by subject
leases, journaled        nodes that one mount has alone, and its changes of them
loading, check           for `curve fs import` and `fsck`
partition, keys          one command's view of the keys
"""
