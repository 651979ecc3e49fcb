"""A data process that cannot start reports why."""

import subprocess
import sys
from pathlib import Path

import pytest

from curve_storage.clock import SystemClock
from curve_storage.errors import Unavailable
from curve_storage.volumehost.supervisor.process_handle import DataProcess

FAILING_PROCESS = """
import json, socket, sys
listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
listener.bind(sys.argv[1])
listener.listen()
connection, _ = listener.accept()
connection.recv(65536)
error = {"code": "unavailable", "what": "the key is wrong", "where": "s3://bucket"}
connection.send(json.dumps({"ok": False, "error": error}).encode())
sys.exit(1)
"""


async def test_wait_ready_raises_the_error_of_the_process(tmp_path: Path) -> None:
    control = tmp_path / "c"
    child = subprocess.Popen([sys.executable, "-c", FAILING_PROCESS, str(control)])
    process = DataProcess(child.pid, control, SystemClock(), child)
    try:
        with pytest.raises(Unavailable, match="the key is wrong"):
            await process.wait_ready(60)
    finally:
        await process.wait_or_kill(0)
