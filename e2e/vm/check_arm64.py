"""Check the stored formats, the demo and the code that depends on the page size, in an emulated arm64 machine.

    e2e/vm/run.sh --arm64 16k python -m e2e.vm.check_arm64 [STEP ...]

Like those of `check_storage`, the steps change the machine, and are not pytest tests.
"""

import mmap
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, FILE_SIZE
from curve_storage.block.chunkserver.disk.payload_write import ChunkPayloadWrite
from curve_storage.system.buffers import allocate_aligned
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, KiB, MiB
from e2e.vm.check_storage import BASE, ONE, OTHER, PLAYGROUND, attach, files, run_steps, sh

# Emulation slows down the start of the demo's processes most, and they share one processor.
DEMO = ("curve", "playground", "demo", "--timeout", "600")


def samples() -> None:
    """The samples of all versions' formats, which were written on amd64, keep their meaning."""
    subprocess.run([sys.executable, "-m", "tests.formats.read_all"], check=True)


def neighbours() -> None:
    """A payload that bypasses the page cache and small writes next to it do not disturb each other.

    With pages of 16 KiB, they share the pages at both ends of the payload.
    """
    path = BASE / "chunk"
    payload = allocate_aligned(256 * KiB)
    with path.open("w+b", buffering=0) as file, ThreadPoolExecutor(1) as thread:
        os.posix_fallocate(file.fileno(), 0, FILE_SIZE)
        for offset in range(MiB, CHUNK_SIZE, MiB):
            payload[:] = os.urandom(len(payload))
            block = os.urandom(BLOCK_SIZE)
            before, after = DATA_START + offset - BLOCK_SIZE, DATA_START + offset + len(payload)
            write = ChunkPayloadWrite(path, offset, payload)
            writing = thread.submit(write.write)
            while True:
                os.pwrite(file.fileno(), block, before)
                os.pwrite(file.fileno(), block, after)
                if writing.done():
                    break
            writing.result()
            write.sync()
            assert os.pread(file.fileno(), after + BLOCK_SIZE - before, before) == block + payload + block
    path.unlink()


def demo() -> None:
    """The demo passes. It leaves its playground running."""
    sh("modprobe -a fuse loop")
    subprocess.run(DEMO, check=True)


def pages() -> None:
    """Two mounts see each other's writes, mappings and truncations that cover only parts of a page."""
    expected = bytearray(os.urandom(70_000))
    (ONE / "pages").write_bytes(expected)
    with (ONE / "pages").open("r+b", buffering=0) as one, (OTHER / "pages").open("r+b", buffering=0) as other:

        def check() -> None:
            for file in (one, other):
                assert os.pread(file.fileno(), MiB, 0) == expected

        check()
        for offset in (0, 4096, 12_000, 16_000, 69_000, 70_500):
            for file, start in ((one, offset), (other, offset + 500)):
                expected[start : start + 1000] = data = os.urandom(1000)
                os.pwrite(file.fileno(), data, start)
                os.fsync(file.fileno())
                check()
        with mmap.mmap(one.fileno(), 0) as mapping:
            assert mapping[:] == expected
            mapping[16_000:21_000] = expected[16_000:21_000] = os.urandom(5000)
            mapping.flush()
        check()
        other.truncate(20_000)
        other.truncate(30_000)
        expected[20_000:] = bytes(10_000)
        check()


STEPS = (neighbours, samples, demo, attach, files, pages)
"""The checks, in the order in which they run. Those after `demo` need it to have run, and `pages` needs `files`."""


def main() -> None:
    print(f"Linux {os.uname().release} on {os.uname().machine} with pages of {mmap.PAGESIZE // KiB} KiB", flush=True)
    os.environ["CURVE_PLAYGROUND"] = str(PLAYGROUND)
    run_steps(STEPS)


if __name__ == "__main__":
    main()
