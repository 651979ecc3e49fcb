"""Add the documentation to the wheel, and compile the data path's hot modules with mypyc if CURVE_COMPILE=1.

`make compiled` builds the C extensions into a separate directory. The checkout stays pure Python, and everything also
runs without the extensions.

Modules in `HOT` must stay within what mypyc supports: no async generators, no weak references, no attributes added from
outside (mutation tests patch the pure Python form), no `slice` objects, no `await` in `except` or `finally`, and only
annotations that are true at run time.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from setuptools import setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

HOT = {
    "aio": "eager",
    "block.attach": "device nbd_protocol nbd_replies nbd_server volume_file",
    "block.chunkserver": "handler_context read_handlers replica_read_handlers service statistics ticket_checks"
    " ticket_revocations ticket_service write_handlers",
    "block.chunkserver.copyset": "allocations chunk_directory commands file_opener file_supply layer_stack layer_table"
    " missing_data open_files piece_versions replica_files replicated_state state_machine writer_table",
    "block.chunkserver.disk": "block_bitmap checked_read chunk_file crc_combine",
    "block.chunkserver.integrity": "layered_read verified_read",
    "block.client": "batching data_path nearest_reads range_lock read_index replica_speed segment_map split throttle"
    " volume",
    "client": "copyset_client peer_health sequence token_bucket",
    "consensus": "api config entry",
    "consensus.host": "append_batcher codec context disk_watchdog flush_scheduler follower_choice metrics peers"
    " proposal_limits raft_host ticker transport",
    "consensus.multiraft": "disk_stall engine group overwrite_gate requests status",
    "consensus.raft": "clock core election follower hibernation leader leader_transfer log membership messages"
    " outbox output progress quorum reads replication slow_disk",
    "consensus.wal": "appender disk group_index reclamation record recovery relocation replay segment"
    " segment_pool segment_reader shared_log writer",
    "fs.client": "admission delegation filesystem handle_bits handles kernel_view local_locks locks open_file"
    " page_cache unlinked_files write_budget write_errors",
    "fs.client.data": "extents read_ahead reader sequences slice_ranges staging",
    "fs.client.meta": "client",
    "fs.client.read_cache": "cache inodes policy",
    "fs.client.write_behind": "acquisition client entry_fetching lease lease_context lease_policy lease_table"
    " leased_inodes lost_changes recovery small_files tree_walks",
    "fs.metadata": "keys partition promises queries",
    "fs.metadata.ops": "attributes content directories file_charges journal_replay journaled lease_ahead leases"
    " preallocation slices zeroing",
    "fs.mount": "cached_names directory_statistics fuse_ops invalidation_poller kernel_cache lock_ops metadata_replies"
    " pending_removals pending_replies privileges readdir recent_listings replies xattr_ops",
    "fuse": "abi buffers dispatch old_kernels replies request session statistics",
    "model": "cluster_clock",
    "objectstore": "direct_access direct_reader",
    "replica_server": "cluster_token",
    "replica_server.disk": "address_book",
    "telemetry": "latencies",
    "wire": "authentication channel connection frame messages reply_limits server tickets",
}
MEMORY_PER_COMPILER = 1 << 30


def compiler_count():
    """Return how many compilers fit into the cores and the memory of the machine, or of the build's container."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for limit in ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"):
        # The file is missing, or contains "max", if there is no limit.
        with suppress(OSError, ValueError):
            memory = min(memory, int(Path(limit).read_text()))
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    # The process that generated the C files keeps about as much memory as a compiler.
    return max(1, min(cores, memory // MEMORY_PER_COMPILER - 1))


class ParallelBuildExt(build_ext):
    """Compiles the C files of each extension concurrently. setuptools itself only runs whole extensions in parallel."""

    def build_extensions(self):
        compile_files = self.compiler.compile

        def compile_concurrently(files, **options):
            with ThreadPoolExecutor(compiler_count()) as pool:
                return list(pool.map(lambda file: compile_files([file], **options)[0], files))

        self.compiler.compile = compile_concurrently
        super().build_extensions()


class BuildWithDocuments(build_py):
    """Copies the pages of the documentation into the dashboard's package, which shows them as runbooks."""

    def run(self):
        super().run()
        for page in Path("docs").rglob("*.md"):
            copy = Path(self.build_lib, "curve_storage", "dashboard", page)
            self.mkpath(str(copy.parent))
            self.copy_file(str(page), str(copy))


arguments = {"cmdclass": {"build_py": BuildWithDocuments}}
# Compile only for a real build, because this file is also executed to read the package metadata.
if os.environ.get("CURVE_COMPILE") == "1" and {"bdist_wheel", "build_ext"} & set(sys.argv):
    from mypyc.build import mypycify

    sources = [
        os.path.join("storage_daemon/curve_storage", *package.split("."), f"{module}.py")
        for package, modules in HOT.items()
        for module in modules.split()
    ]
    arguments |= {
        "ext_modules": mypycify(
            ["--config-file=pyproject.toml", "--no-incremental", *sources],
            opt_level="2",
            debug_level="0",
            # All modules go into one library. Only then does mypyc know all subclasses, which lets it call methods
            # directly and await coroutines without raising StopIteration.
            separate=False,
            # One C file for each module lets `ParallelBuildExt` use all cores.
            multi_file=True,
            target_dir="build/mypyc",
        ),
        "cmdclass": {**arguments["cmdclass"], "build_ext": ParallelBuildExt},
    }

if __name__ == "__main__":
    setup(**arguments)
