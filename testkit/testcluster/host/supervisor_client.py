"""Start the test cluster's supervisor and send commands to it."""

import json
import os
import socket
import subprocess
import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from curve_storage.errors import Internal, Unavailable
from testkit.testcluster.host.supervisor import ProcessSpec
from testkit.testcluster.paths import REPOSITORY

START_TIMEOUT = 20.0
REPLY_TIMEOUT = 60.0


def start_supervisor(control: Path, log: Path, cgroup: str) -> int:
    """Start the supervisor as a daemon in its own cgroup, and return its PID once it responds."""
    control.unlink(missing_ok=True)
    path = os.pathsep.join([str(REPOSITORY), *(entry for entry in sys.path if entry)])
    # `setsid --fork` reparents the supervisor, so that it does not become a zombie child of this process.
    command = ["setsid", "--fork", sys.executable, "-m", "testkit.testcluster.host.supervisor", str(control), cgroup]
    with log.open("ab") as output:
        subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env={**os.environ, "PYTHONPATH": path, "PYTHONUNBUFFERED": "1"},
            cwd="/",
            check=True,
        )
    end = time.monotonic() + START_TIMEOUT
    while time.monotonic() < end:
        if control.exists():
            try:
                return SupervisorClient(control).supervisor()
            except Unavailable:
                pass
        time.sleep(0.05)
    raise Internal("the test cluster's supervisor did not start", where=str(log), todo="Check its log.")


class SupervisorClient:
    """A client for the supervisor's control socket."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def start(self, process: ProcessSpec) -> int:
        pid: int = self._request({"do": "start", "process": asdict(process)})["pid"]
        return pid

    def stop(self, name: str) -> None:
        self._request({"do": "stop", "name": name})

    def processes(self) -> list[dict[str, Any]]:
        """Return the specification, PID, liveness and restart count of each supervised process."""
        found: list[dict[str, Any]] = self._request({"do": "list"})["processes"]
        return found

    def supervisor(self) -> int:
        """Return the supervisor's PID."""
        pid: int = self._request({"do": "list"})["supervisor"]
        return pid

    def forward(self, netns: Path, host: str, port: int, preferred: int) -> int:
        request = {"do": "forward", "netns": str(netns), "address": [host, port], "port": preferred}
        bound: int = self._request(request)["port"]
        return bound

    def _request(self, request: dict[str, Any]) -> dict[str, Any]:
        """Send a command and return the reply. Raise Unavailable if there is no connection, or Internal on an error."""
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(REPLY_TIMEOUT)
                connection.connect(str(self._path))
                connection.sendall(json.dumps(request).encode() + b"\n")
                with connection.makefile("rb") as stream:
                    line = stream.readline()
        except OSError as error:
            raise Unavailable(
                f"the test cluster's supervisor does not respond: {error}",
                where=str(self._path),
                todo="Run `python -m e2e.testcluster down`, then `up`.",
            ) from error
        reply: dict[str, Any] = json.loads(line) if line else {"error": "no answer"}
        if "error" in reply:
            raise Internal(reply["error"], where=f"supervisor, {request['do']}", todo="Its log is supervisor.log.")
        return reply
