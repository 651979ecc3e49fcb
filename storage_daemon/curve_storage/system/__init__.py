"""Helpers for the local operating system.

- `allocator`: settings of the memory allocator.
- `atomic_file`: atomic and durable replacement of small files, with optional checksums.
- `buffers`: a pool of large, page-aligned buffers.
- `headroom`: the space that Curve leaves free on a node's own disk.
- `http_options`: the settings of an aiohttp server that anyone can reach.
- `imports`: hides an optional dependency from a library.
- `collector_pauses`: short pauses of the garbage collector in a process with large tables.
- `kernel`: the features of a kernel release.
- `listener`: accepts TCP connections in such a way that no client can keep another out.
- `mirrored_file`: JSON documents that are stored twice, to survive the corruption of one copy.
- `mountinfo`: the kernel's mount table.
- `native_threads`: a clean exit of a process that uses a native library with threads of its own.
- `syscalls`: system calls that some builds of Python do not expose.
- `thread_pool`: a pool whose threads are all started in advance.
- `network`: addresses and listening sockets for both IPv4 and IPv6.
"""
