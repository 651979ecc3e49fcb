"""The file system records of the MDS: location, object store, allowed nodes and mounts.

Inodes and directories are stored on the metaservers, and file data in an object store. The MDS only records where they
are and issues the tokens that give access to them; see `registry` and `mounts`. `refusals` tells the CSI controller
which databases and ReadWriteOnce volumes a second mount is waiting for.
"""
