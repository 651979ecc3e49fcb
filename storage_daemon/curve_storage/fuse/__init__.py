"""A Python implementation of the kernel's FUSE protocol that works directly on /dev/fuse, without libfuse.

A FUSE connection lasts as long as any process holds its file descriptor. A new process can therefore take over a mount
after a crash or an upgrade, and ask the kernel to resend the requests that were never answered.

- `abi`: the kernel's constants and structure layouts.
- `handshake`: feature negotiation in the INIT request.
- `mount`: wrappers for mount(2) and umount(2).
- `buffers`: preallocated memory for incoming requests.
- `ops`, `request`: the interface that a file system implements.
- `dispatch`: decoding of requests and encoding of replies.
- `session`: the read loop and takeover.
- `replies`, `notifications`: what is written to the kernel.
- `old_kernels`: takeover on kernels that cannot resend requests.
- `threads`: the scheduling state of the threads that send requests.
- `statistics`, `summary`: request counters and latencies, and the copies of them that are reported.
"""
