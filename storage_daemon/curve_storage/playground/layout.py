"""The processes of a playground, with their ports, directories, configuration files and command lines.

A *playground* is a whole cluster that runs as processes on one machine. Its processes pretend to be on several nodes.
`PlaygroundState` holds its saved settings and ports. `state.place(name)` gives a process's IP address and network
namespace, which by default are 127.0.0.1 and the caller's.
"""

import os
import random
import shutil
import socket
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from curve_storage.errors import NotFound, ResourceExhausted
from curve_storage.model.pool_names import split_pool_name
from curve_storage.playground.state import PlaygroundState
from curve_storage.startup.config import TlsFiles
from curve_storage.units import GiB, MiB
from curve_storage.wire.token import Keyring

HOST = "127.0.0.1"
MDS_COUNT = 3
DEFAULT_DISK_SIZE = 4 * GiB
NODE = "playground"
"""The node of the volume host, and so of all attached volumes and mounts."""
SERVER_ON_NODE = 3
"""The number of the chunkserver and the metaserver that are on NODE. Each other number has a node of its own."""
PORTS = range(21000, 32000)
LOG_SEGMENT = 16 * MiB
"""The size of each file of a server's write-ahead log."""
READY_CHUNKS = 4
"""The number of empty chunk files that a chunkserver prepares before it is ready, and keeps in stock afterwards."""
# The maximum length of a Unix socket path in bytes (`sun_path` without its terminator).
MAX_SOCKET_PATH_BYTES = 107
# Examples of the longest socket paths below the playground's directory, without and with file systems.
_NEEDED_SOCKET = "volumehost/volumes/1000000/control.sock.new"
_MOUNT_SOCKET = "volumehost/mounts/0123456789abcdef/control.10000"


@dataclass(frozen=True)
class Program:
    """A process to start. `namespace` is the path of its network namespace, or "" for the current one."""

    name: str
    argv: list[str]
    log: Path
    namespace: str = ""


def kind_of(name: str) -> str:
    """Return a process name without its number, such as "mds" for "mds2"."""
    return name.rstrip("0123456789")


def find_etcd() -> str:
    """Return the path of etcd from $CURVE_ETCD, PATH or the build cache, in that order, or raise NotFound."""
    explicit = os.environ.get("CURVE_ETCD")
    cache = Path(
        os.environ.get("CURVE_CACHE") or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "curve"
    )
    for candidate in (explicit, shutil.which("etcd"), str(cache / "bin" / "etcd")):
        if candidate and os.access(candidate, os.X_OK) and Path(candidate).is_file():
            return candidate
    raise NotFound(
        "the etcd program was not found",
        where=f"CURVE_ETCD, PATH, {cache / 'bin'}",
        todo="Install etcd, or download it with `make etcd`, or set CURVE_ETCD to its path",
    )


def process_names(state: PlaygroundState) -> list[str]:
    """Return the names of the playground's processes in startup order."""
    found = ["etcd", *(f"mds{n}" for n in range(1, MDS_COUNT + 1))]
    found += [f"chunkserver{n}" for n in range(1, state.all_chunkservers + 1)]
    found += [f"metaserver{n}" for n in range(1, state.metaservers + 1)]
    if state.metaservers:
        found.append("fs-worker")
    if state.snapshotclone:
        found.append("snapshotclone")
    if state.volumehost:
        found += ["keeper", "volumehost"]
    return found


def needed_ports(state: PlaygroundState) -> list[str]:
    """Return the names of the ports that the playground's processes listen on, such as "mds1.grpc"."""
    found = ["etcd.client", "etcd.peer"]
    for n in range(1, MDS_COUNT + 1):
        found += [f"mds{n}.grpc", f"mds{n}.http"]
    for n in range(1, state.all_chunkservers + 1):
        found += [f"chunkserver{n}.data", f"chunkserver{n}.http"]
    for n in range(1, state.metaservers + 1):
        found += [f"metaserver{n}.data", f"metaserver{n}.http"]
    if state.metaservers:
        found.append("fs-worker.http")
    if state.snapshotclone:
        found += ["snapshotclone.grpc", "snapshotclone.http", "snapshotclone.rest"]
    if state.volumehost:
        found.append("volumehost.http")
    return found


def choose_ports(state: PlaygroundState, *, replace_taken: bool) -> None:
    """Assign a free port to each listener that has none. With `replace_taken`, also replace ports that are in use.

    The ports are below the kernel's ephemeral range, because an outgoing connection could otherwise take the port of a
    process that is being restarted.

    Raises:
        ResourceExhausted: No port is free.
    """
    for name in needed_ports(state):
        port = state.ports.get(name, 0)
        if port and (not replace_taken or all(map(_is_free, _ports_from(state, name, port)))):
            continue
        assigned = {
            n for other, first in state.ports.items() if other != name for n in _ports_from(state, other, first)
        }
        candidates = (n for n in random.sample(PORTS, 2000) if assigned.isdisjoint(_ports_from(state, name, n)))
        found = next((n for n in candidates if all(map(_is_free, _ports_from(state, name, n)))), None)
        if found is None:
            raise ResourceExhausted(
                "no free port is available for the playground",
                where=f"{HOST}:{PORTS.start}-{PORTS.stop - 1}",
                todo="Stop other programs that listen in this range",
            )
        state.ports[name] = found


def _ports_from(state: PlaygroundState, name: str, first: int) -> range:
    """Return the ports that a listener occupies if it has the port `first`. Each process of a chunkserver needs one."""
    is_chunkserver_data = name.startswith("chunkserver") and name.endswith(".data")
    return range(first, first + (state.processes_per_disk if is_chunkserver_data else 1))


def _is_free(port: int) -> bool:
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind((HOST, port))
        except OSError:
            return False
    return True


DAEMON_MODULES = {
    "mds": "curve_storage.mds.main",
    "chunkserver": "curve_storage.block.chunkserver.main",
    "metaserver": "curve_storage.fs.metaserver.main",
    "fs-worker": "curve_storage.fs.worker.main",
    "objectserver": "curve_storage.fs.objectserver.main",
    "snapshotclone": "curve_storage.snapshotclone.main",
    "volumehost": "curve_storage.volumehost.main",
}
"""The module that `python -m` runs for each kind of daemon."""


class PlaygroundLayout:
    """The paths, addresses and configuration files of the playground in `directory`."""

    def __init__(self, directory: Path, state: PlaygroundState) -> None:
        self.directory = directory
        self.state = state
        self.logs = directory / "logs"
        # The user's copy of config/client.yaml. It is created when the playground starts, and removed when it stops.
        self.client_file = directory / "client.yaml"
        self.host_root = directory / "volumehost"
        self.host_socket = self.host_root / "host.sock"
        self.sockets = directory / "sockets"
        self.objects = directory / "objects"
        self.rest_users = directory / "config" / "rest-users"
        # The keys that sign tokens. Those that encrypt data are in `state.encryption_keys`.
        self.keyring = directory / "keyring.json"

    def address(self, port: str) -> str:
        """Return the host:port of a named port, such as "mds1.grpc"."""
        return f"{self.state.place(port.partition('.')[0]).address}:{self.state.ports[port]}"

    def describe(self) -> str:
        """Return a list of the playground's daemons for the user."""
        parts = ["etcd", f"{MDS_COUNT} MDS", f"{self.state.all_chunkservers} chunkservers"]
        if self.state.metaservers:
            parts.append(f"{self.state.metaservers} metaservers, maintenance worker")
        if self.state.snapshotclone:
            parts.append("snapshotclone")
        if self.state.volumehost:
            parts.append("volume host")
        return ", ".join(parts)

    def chunkserver_data(self, n: int) -> Path:
        placed = self.state.place(f"chunkserver{n}").data
        return Path(placed) if placed else self.directory / f"chunkserver{n}"

    @property
    def mds_addresses(self) -> list[str]:
        return [self.address(f"mds{n}.grpc") for n in range(1, MDS_COUNT + 1)]

    @property
    def tls(self) -> TlsFiles | None:
        return TlsFiles.model_validate(self.state.tls) if self.state.tls else None

    @property
    def tls_section(self) -> dict[str, Any]:
        """The part of a configuration file that turns TLS on, which is empty for a playground without TLS."""
        return {"tls": self.state.tls} if self.state.tls else {}

    @property
    def socket_too_long(self) -> bool:
        needed = _MOUNT_SOCKET if self.state.metaservers else _NEEDED_SOCKET
        return len(os.fsencode(self.directory / needed)) > MAX_SOCKET_PATH_BYTES

    def write(self) -> None:
        """Create all directories and write all configuration files, leaving existing data untouched."""
        for part in ("logs", "config", "etcd"):
            (self.directory / part).mkdir(parents=True, exist_ok=True)
        (self.directory / "etcd").chmod(0o700)
        if not self.keyring.exists():
            Keyring.generate().save(self.keyring)
        for n in range(1, MDS_COUNT + 1):
            self._yaml(f"config/mds{n}.yaml", self._mds(n))
        for n in range(1, self.state.all_chunkservers + 1):
            self.chunkserver_data(n).mkdir(exist_ok=True)
            self._yaml(f"config/chunkserver{n}.yaml", self._chunkserver(n))
        for n in range(1, self.state.metaservers + 1):
            for path_to_create in (self.objects, self.directory / f"metaserver{n}"):
                path_to_create.mkdir(exist_ok=True)
            self._yaml(f"config/metaserver{n}.yaml", self._metaserver(n))
        if self.state.metaservers:
            self._yaml("config/fs-worker.yaml", self._fs_worker())
        if self.state.snapshotclone:
            self.rest_users.mkdir(mode=0o700, exist_ok=True)
            self._yaml("config/snapshotclone.yaml", self._snapshotclone())
        self._yaml("config/client.yaml", {"mds": self.mds_addresses, **self.tls_section, **self._sockets("volumehost")})
        if self.state.volumehost:
            self.host_root.mkdir(exist_ok=True)
            self._yaml("config/volumehost.yaml", self._volumehost())

    def programs(self) -> dict[str, Program]:
        """Return the processes to start, by name and in startup order."""
        found: dict[str, Program] = {}
        for name in process_names(self.state):
            found[name] = Program(
                name,
                self._argv(name, kind_of(name)),
                self.logs / f"{name}.log",
                self.state.place(name).namespace,
            )
        return found

    def _argv(self, name: str, kind: str) -> list[str]:
        config = str(self.directory / "config" / f"{name}.yaml")
        match kind:
            case "etcd":
                return self._etcd()
            case "keeper":
                module = "curve_storage.volumehost.keeper"
                return [sys.executable, "-m", module, "--socket", str(self.host_root / "keeper.sock")]
            case _:
                return [sys.executable, "-m", DAEMON_MODULES[kind], "--config", config]

    def _etcd(self) -> list[str]:
        client = self.address("etcd.client")
        peer = self.address("etcd.peer")
        return [
            find_etcd(), "--name", "playground", "--data-dir", str(self.directory / "etcd"),
            "--listen-client-urls", f"http://{client}", "--advertise-client-urls", f"http://{client}",
            "--listen-peer-urls", f"http://{peer}", "--initial-advertise-peer-urls", f"http://{peer}",
            "--initial-cluster", f"playground=http://{peer}", "--auto-compaction-retention", "1h",
            "--log-level", "warn", "--heartbeat-interval", "200", "--election-timeout", "2000",
        ]  # fmt: skip

    def _mds(self, n: int) -> dict[str, Any]:
        return {
            "name": f"mds{n}",
            "listen": self.address(f"mds{n}.grpc"),
            "advertise": self.address(f"mds{n}.grpc"),
            "http": self.address(f"mds{n}.http"),
            "etcd": {"endpoints": [self.address("etcd.client")]},
            "keyring": str(self.keyring),
            **self.tls_section,
            **({"encryption_keys": self.state.encryption_keys} if self.state.encryption_keys else {}),
            **({"file_store": str(self.objects)} if self.state.metaservers else {}),
        }

    def node_of(self, name: str) -> str:
        """Return the name of the node on which a process such as "chunkserver2" pretends to run."""
        kind = kind_of(name)
        if kind not in ("chunkserver", "metaserver"):
            return NODE
        n = int(name.removeprefix(kind))
        # The chunkservers of local pools come last, and the name of each pool includes its node.
        if kind == "chunkserver" and n > self.state.chunkservers:
            return split_pool_name(self.state.local_pools[n - self.state.chunkservers - 1])[1]
        return NODE if n == SERVER_ON_NODE else f"server{n}"

    def _sockets(self, name: str) -> dict[str, Any]:
        """Return the part of a process's configuration that gives it the node sockets, if it is on NODE.

        *Node sockets* are Unix sockets that replace TCP between a client and the servers on its own node.
        """
        # A socket would bypass the network between two namespaces.
        shares_network = self.state.place(name).namespace == self.state.place("volumehost").namespace
        has_sockets = self.sockets.is_dir() and self.node_of(name) == NODE and shares_network
        return {"socket_directory": str(self.sockets)} if has_sockets else {}

    def _chunkserver(self, n: int) -> dict[str, Any]:
        files = {"size": self.state.disk_size, "first_batch": READY_CHUNKS, "ready": READY_CHUNKS}
        if self.state.sparse:
            files["sparse"] = True
        config = {**self._with_replicas(f"chunkserver{n}", n, self.chunkserver_data(n)), "chunk_files": files}
        # The chunkservers after the ordinary ones each belong to a local pool, and have their node as their zone.
        if n > self.state.chunkservers:
            pool = self.state.local_pools[n - self.state.chunkservers - 1]
            config |= {"pool": pool, "zone": config["server"]}
        elif self.state.processes_per_disk > 1:
            config["processes"] = self.state.processes_per_disk
        return config

    def _metaserver(self, n: int) -> dict[str, Any]:
        return self._with_replicas(f"metaserver{n}", n, self.directory / f"metaserver{n}")

    def _fs_worker(self) -> dict[str, Any]:
        http = self.address("fs-worker.http")
        return {"mds": self.mds_addresses, "http": http, **self.tls_section, **self.state.fs_worker}

    def _with_replicas(self, name: str, n: int, data: Path) -> dict[str, Any]:
        """Return the configuration that chunkservers and metaservers share. Each of them is its own zone."""
        return {
            "name": name,
            "data": str(data),
            "listen": self.address(f"{name}.data"),
            "advertise": self.address(f"{name}.data"),
            "http": self.address(f"{name}.http"),
            "mds": self.mds_addresses,
            "server": self.node_of(name),
            "zone": f"z{n}",
            "log": {"segment_size": LOG_SEGMENT, "max_size": self.state.log_size},
            "keyring": str(self.keyring),
            **self.tls_section,
            **self._sockets(name),
        }

    def _snapshotclone(self) -> dict[str, Any]:
        return {
            "name": "snapshotclone",
            "listen": self.address("snapshotclone.grpc"),
            "advertise": self.address("snapshotclone.grpc"),
            "http": self.address("snapshotclone.http"),
            "mds": self.mds_addresses,
            "etcd": {"endpoints": [self.address("etcd.client")]},
            "store": {"location": self.state.backup_store} if self.state.backup_store else None,
            "encryption_keys": self.state.encryption_keys or None,
            "rest": {"listen": self.address("snapshotclone.rest"), "users": str(self.rest_users)},
            **self.tls_section,
        }

    def _volumehost(self) -> dict[str, Any]:
        return {
            "root": str(self.host_root),
            "node": NODE,
            "client": str(self.directory / "config" / "client.yaml"),
            "http": self.address("volumehost.http"),
            # No kubelet watches a playground's disk, so the caches need to leave only a tenth of it free.
            "file_cache": {"free": 0.1, **self.state.file_cache},
        }

    def _yaml(self, name: str, data: dict[str, Any]) -> None:
        path = self.directory / name
        temporary = path.with_name(f".{path.name}.new")
        temporary.write_text(yaml.safe_dump(data, sort_keys=False))
        os.replace(temporary, path)
