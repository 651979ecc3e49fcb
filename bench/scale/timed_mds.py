"""Run an MDS, and record the stalls of its event loop: `python -m bench.scale.timed_mds STALLS_FILE --config FILE`.

Each line of the file has the seconds that a stall lasted, and the CPU seconds that the loop used in it. On a busy
machine only the second figure says anything about the MDS. The metric of the loop's lag samples too rarely for this.
"""

import asyncio
import sys
import time
from pathlib import Path
from unittest.mock import patch

from curve_storage.mds.daemon import MdsDaemon
from curve_storage.mds.main import main

_INTERVAL_SECONDS = 0.01


async def record_stalls(path: Path) -> None:
    with path.open("a", buffering=1) as file:
        while True:
            began = time.monotonic()
            cpu = time.thread_time()
            await asyncio.sleep(_INTERVAL_SECONDS)
            if (lag := time.monotonic() - began - _INTERVAL_SECONDS) > _INTERVAL_SECONDS:
                print(lag, min(lag, time.thread_time() - cpu), file=file)


if __name__ == "__main__":
    run = MdsDaemon.run

    async def run_timed(daemon: MdsDaemon) -> None:
        recording = asyncio.create_task(record_stalls(Path(sys.argv[1])))
        try:
            await run(daemon)
        finally:
            recording.cancel()

    with patch.object(MdsDaemon, "run", run_timed):
        sys.exit(main(sys.argv[2:]))
