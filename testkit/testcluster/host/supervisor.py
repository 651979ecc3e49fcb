"""Start, restart and reap the test cluster's processes, and forward the API server's port to loopback.

    python -m testkit.testcluster.host.supervisor SOCKET CGROUP

The supervisor knows nothing about Kubernetes. It reads one JSON command per connection on the control socket:

    {"do": "start", "process": {name, command, log, restart}}
    {"do": "stop", "name": name}
    {"do": "list"}
    {"do": "forward", "netns": file, "address": [host, port], "port": preferred}, which returns {"port": bound}

Its children are killed when it exits, so the cluster never outlives it.
"""

import asyncio
import ctypes
import json
import os
import signal
import sys
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from testkit.testcluster.host.launch import enter_cgroup
from testkit.testcluster.host.port_forward import Forwarder

PR_SET_CHILD_SUBREAPER = 36
RESTART_DELAY = 1.0
LAUNCH = Path(__file__).with_name("launch.py")


def with_parent() -> list[str]:
    """Return a command prefix that makes a program die when this process exits."""
    return [sys.executable, "-I", "-S", str(LAUNCH), "--parent", str(os.getpid()), "--"]


@dataclass(frozen=True)
class ProcessSpec:
    """A process for the supervisor to run.

    Attributes:
        cgroup: The cgroup path, relative to the root of each hierarchy.
        netns: The file of the network namespace to enter.
        restart: Whether to restart the process when it exits.
    """

    name: str
    command: list[str]
    log: str
    cgroup: str
    netns: str
    restart: bool = True

    def launch_command(self, owner: int) -> list[str]:
        place = ["--cgroup", self.cgroup, "--netns", self.netns, "--parent", str(owner)]
        return [sys.executable, "-I", "-S", str(LAUNCH), *place, "--", *self.command]


@dataclass
class _Running:
    spec: ProcessSpec
    pid: int
    restarts: int = 0
    alive: bool = True
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    stopping: bool = False


class Supervisor:
    """Runs processes and port forwarders on behalf of the clients of its control socket."""

    def __init__(self) -> None:
        self._processes: dict[str, _Running] = {}
        self._forwarders: list[Forwarder] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def serve(self, control: Path) -> None:
        """Serve the control socket until this process is killed."""
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGCHLD, self._reap)
        server = await asyncio.start_unix_server(self._connection, control, limit=1 << 20)
        os.chmod(control, 0o600)
        async with server:
            await server.serve_forever()

    async def _connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            reply = await self._do(json.loads(await reader.readline()))
        except Exception as error:
            reply = {"error": f"{type(error).__name__}: {error}"}
        try:
            writer.write(json.dumps(reply).encode() + b"\n")
            await writer.drain()
        except ConnectionError:
            print("a control client disconnected before it received the reply", flush=True)
        writer.close()

    async def _do(self, request: dict[str, Any]) -> dict[str, Any]:
        match request["do"]:
            case "start":
                spec = ProcessSpec(**request["process"])
                if spec.name in self._processes:
                    return {"error": f"{spec.name} is already running"}
                return {"pid": self._start(spec, 0)}
            case "stop":
                await self._stop(request["name"])
                return {}
            case "list":
                described = [self._describe(running) for running in self._processes.values()]
                return {"supervisor": os.getpid(), "processes": described}
            case "forward":
                forwarder = Forwarder(request["netns"], tuple(request["address"]))
                self._forwarders.append(forwarder)
                return {"port": await forwarder.start(request["port"])}
            case other:
                return {"error": f"unknown command {other!r}"}

    @staticmethod
    def _describe(running: _Running) -> dict[str, Any]:
        return {**asdict(running.spec), "pid": running.pid, "alive": running.alive, "restarts": running.restarts}

    def _start(self, spec: ProcessSpec, restarts: int) -> int:
        log = os.open(spec.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        actions = [
            (os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0),
            (os.POSIX_SPAWN_DUP2, log, 1),
            (os.POSIX_SPAWN_DUP2, log, 2),
        ]
        command = spec.launch_command(os.getpid())
        try:
            pid = os.posix_spawn(command[0], command, os.environ, file_actions=actions, setsid=True)
        finally:
            os.close(log)
        self._processes[spec.name] = _Running(spec, pid, restarts)
        return pid

    async def _stop(self, name: str) -> None:
        """Kill a process, if it is running, and wait for it to exit."""
        running = self._processes.get(name)
        if running is None:
            return
        running.stopping = True
        if running.alive:
            os.kill(running.pid, signal.SIGKILL)
            await running.ended.wait()
        self._processes.pop(name, None)

    def _reap(self) -> None:
        """Reap all exited children, including the orphans that this process adopted as a subreaper."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            for running in list(self._processes.values()):
                if running.pid == pid and running.alive:
                    self._ended(running, os.waitstatus_to_exitcode(status))

    def _ended(self, running: _Running, code: int) -> None:
        running.alive = False
        running.ended.set()
        if running.stopping:
            return
        print(f"{time.strftime('%H:%M:%S')} {running.spec.name} ended with status {code}", flush=True)
        if not running.spec.restart:
            self._processes.pop(running.spec.name, None)
            return
        task = asyncio.ensure_future(self._restart(running))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _restart(self, running: _Running) -> None:
        await asyncio.sleep(RESTART_DELAY)
        if self._processes.get(running.spec.name) is running:
            self._start(running.spec, running.restarts + 1)


def main() -> None:
    control, cgroup = sys.argv[1:]
    enter_cgroup(cgroup)
    asyncio.run(Supervisor().serve(Path(control)))


if __name__ == "__main__":
    main()
