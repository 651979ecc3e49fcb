"""Tests that a process which has used S3 exits cleanly."""

import subprocess
import sys

import pytest

SCRIPT = """
import asyncio, time
import obstore.store
import curve_storage.objectstore.s3

class SlowLoop(asyncio.SelectorEventLoop):
    def call_soon_threadsafe(self, *arguments, **keywords):
        handle = super().call_soon_threadsafe(*arguments, **keywords)
        time.sleep(1)
        print("the library's thread has returned", flush=True)
        return handle

async def upload():
    await obstore.put_async(obstore.store.MemoryStore(), "name", b"data")

SlowLoop().run_until_complete(upload())
"""


@pytest.mark.medium
def test_exit_waits_for_the_thread_that_completed_the_last_s3_request() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "the library's thread has returned\n"), done.stderr
