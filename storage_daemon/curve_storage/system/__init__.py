"""Helpers for the local operating system.

- `atomic_file`: atomic and durable replacement of small files, with optional checksums.
- `mirrored_file`: JSON documents that are stored twice, to survive the corruption of one copy.
- `mountinfo`: the kernel's mount table.
- `syscalls`: system calls that some builds of Python do not expose.
"""
