"""The hot modules of the data path as C extensions, made by mypyc from the same source: only with CURVE_COMPILE=1.

`make compiled` builds them beside the checkout's own modules, which stay pure Python: everything runs without them.
What is compiled keeps to what mypyc can do: no generators that are async, no weak references, no attributes added from
outside (tests that plant mistakes patch the pure form), types that are true at run time, no `slice` objects, no wait
in an `except` or a `finally`.
"""

from __future__ import annotations

import os
import sys

from setuptools import setup

HOT = {
    "": "errand",
    "attach": "device nbd_protocol nbd_server volume_file",
    "chunkserver": "chunk_directory chunk_file commands copyset joined_checksum reading service statistics writers",
    "client": "datapath group_caller health ordering pieces segments sequence throttle vectors volume",
    "client.files": "admission behind cargo content extents filesystem handles held lease lease_policy locking"
    " open_file partitions staging",
    "consensus": "api codec disk disk_wait engine entry group host host_state log log_copies log_end log_group"
    " log_record log_scan log_segment log_sync peers raft raft_clock raft_election raft_follower raft_hibernation"
    " raft_leadership raft_log raft_membership raft_messages raft_outbox raft_output raft_pace raft_progress"
    " raft_quorum raft_reads raft_replication raft_transfer",
    "filemount": "listed passthrough privileges replies requests sizes",
    "fuse": "abi buffers dispatch request session statistics",
    "metadata": "attributes contents journaled keys leases names partition queries",
    "telemetry": "latencies",
    "wire": "channel frame messages receiver server",
}

arguments = {}
# Only where something is built: the same file is asked for the metadata, too.
if os.environ.get("CURVE_COMPILE") == "1" and {"bdist_wheel", "build_ext"} & set(sys.argv):
    from mypyc.build import mypycify

    sources = [
        os.path.join("storage_daemon/curve_storage", *package.split("."), f"{module}.py")
        for package, modules in HOT.items()
        for module in modules.split()
    ]
    arguments = {
        "ext_modules": mypycify(
            ["--config-file=pyproject.toml", "--no-incremental", *sources],
            opt_level="2",
            debug_level="0",
            separate=True,
            target_dir="build/mypyc",
        ),
        "options": {"build_ext": {"parallel": os.cpu_count()}},
    }

if __name__ == "__main__":
    setup(**arguments)
