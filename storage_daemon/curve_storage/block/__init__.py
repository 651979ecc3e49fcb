"""CurveBS, the replicated block storage.

A volume is divided into 1 GiB segments, which the MDS allocates on first write. Each segment consists of 16 MiB chunks,
and each chunk is stored by one copyset, which is a Raft group of chunkservers. A volume has one writer at a time, and a
newer writer fences the previous one.

- `chunkserver`: the daemon that stores chunks on one disk.
- `client`: reads and writes of an open volume.
- `attach`: exposes an open volume as a Linux block device.
"""
