"""Serve one disk with several processes, so that it can use several cores.

Each process is a complete chunkserver with its own ID, data port, write-ahead log and copysets. The first uses the
disk's data directory, and the others use its subdirectories `process-2`, `process-3` and so on. The ID of the first is
also that of the disk, and the MDS shows and administers all of them under it.

The processes start and end together. A *supervisor* forks them, and serves no data itself.

- `supervisor`: starts the processes, and ends all of them when one exits.
- `initial_distribution`: divides the disk's chunk files among them before they start.
- `endpoint`: answers probes and scrapes for the whole disk.
"""
