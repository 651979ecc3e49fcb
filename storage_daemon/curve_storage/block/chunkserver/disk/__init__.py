"""Chunk files on a local disk. Nothing in this package depends on Raft.

- `chunk_file`, `crc_combine`, `block_bitmap`: the file format and its checksums.
- `checked_read`: reads a range and finds its bad blocks, while writes go on.
- `file_pool`, `free_files`, `released_files`: preallocation and recycling of chunk files.
- `free_space`: the space that is kept free for checkpoints, the write-ahead log and other programs.
- `pool_size`: how many chunk files to preallocate for a percentage of the free space.
- `share`: how many of them each process gets, if several serve the disk.
- `payload_write`: the synced write of a large payload that bypasses the write-ahead log.
- `writeback`: syncs the files of a checkpoint without delaying the write-ahead log.
- `open_limit`: how many chunk files to keep open.
- `threads`: the threads that wait for the disk.
- `monitor`: whether the disk is preallocating, full or failed.
"""
