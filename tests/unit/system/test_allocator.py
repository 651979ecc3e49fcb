"""Test that a daemon gives back the memory of a burst of work."""

import asyncio
import gc
import platform
import subprocess
import sys
import weakref

import pytest

from curve_storage.system import allocator

BURST = """
import asyncio, re, threading
from pathlib import Path
from curve_storage.system import allocator

def resident_mib():
    return int(re.search(r"RssAnon:\\s+(\\d+)", Path("/proc/self/status").read_text())[1]) >> 10

def work():
    buffers = [b"x" * (4 << 20) for _ in range(4)]
    kept.append(b"x" * (100 << 10))
    together.wait()

async def main():
    allocator.release_free_memory_regularly(0.01)
    before = resident_mib()
    threads = [threading.Thread(target=work) for _ in range(together.parties)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    held = resident_mib()
    # The timer of the release is due before this one.
    await asyncio.sleep(0.02)
    print(held - before, resident_mib() - before)

kept, together = [], threading.Barrier(8)
allocator.reuse_large_buffers()
asyncio.run(main())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the settings are those of glibc")
def test_buffers_that_threads_have_freed_between_live_objects_are_released() -> None:
    done = subprocess.run([sys.executable, "-c", BURST], capture_output=True, text=True, timeout=60, check=True)
    held, left = map(int, done.stdout.split())
    assert left < 8 < held


def test_regular_release_frees_a_reference_cycle_without_an_automatic_collection() -> None:
    class FailedRequest:
        def __init__(self) -> None:
            self.cycle = self

    async def is_freed() -> bool:
        request = FailedRequest()
        reference = weakref.ref(request)
        # The request survives the first release, as one in flight does, and so reaches the oldest generation.
        allocator.release_free_memory_regularly(0.01)
        del request
        await asyncio.sleep(0.02)
        return reference() is None

    gc.disable()
    try:
        assert asyncio.run(is_freed())
    finally:
        gc.enable()
