"""Start, stop and inspect a playground.

Both operations are level-triggered. `up` starts whatever is not running, regardless of how an earlier command or a
crash left the directory, and waits until the cluster is healthy. `down` stops whatever is still running.

A playground is a complete Curve cluster that runs as local processes, with all its files in one directory. Its volume
host serves volumes and mounts through data processes, and its keeper holds their file descriptors across restarts.
The *state file*, `state.json`, has the settings and records each process that `up` starts.
Every process carries the playground's random mark in its environment, by which unrecorded ones are found.
"""

import asyncio
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from curve_storage.aio.tasks import gather_all
from curve_storage.crypto import keyring
from curve_storage.errors import FailedPrecondition, InvalidArgument, NoSpace, NotFound
from curve_storage.objectstore import location
from curve_storage.playground import cleanup, state
from curve_storage.playground.certificate import issue_certificate
from curve_storage.playground.detach import detach_all
from curve_storage.playground.layout import (
    DEFAULT_DISK_SIZE,
    PlaygroundLayout,
    choose_ports,
    find_etcd,
    kind_of,
    process_names,
)
from curve_storage.playground.processes import (
    MARK,
    ProcessIdentity,
    ProcessUsage,
    command_line,
    find_marked,
    holds_open,
    is_alive,
    spawn,
    terminate,
    usage,
)
from curve_storage.playground.readiness import StartupWaiter
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.programs import check_server_extra
from curve_storage.startup.tls_mode import TlsMode, write_mode
from curve_storage.system.atomic_file import write_atomic
from curve_storage.units import GiB, format_size

WRITE_BACK_TIMEOUT = 60.0
METASERVERS = 3
_OWN_NAME = re.compile(
    r"client\.yaml|keyring\.json|config|demo|etcd|logs|objects|sockets|tls|volumehost|(chunk|meta)server[0-9]+"
)
"""The names that a playground creates in its directory, apart from its state and lock files."""

Progress = Callable[[str], None]


@dataclass(frozen=True)
class PlaygroundOptions:
    """Options for `Playground.up`. None keeps the playground's current setting, or uses the default for a new one.

    Attributes:
        processes_per_disk: The processes of each chunkserver. They can be increased while the playground is down.
        local_pools: A new playground gets one more chunkserver for each of these names, such as "local@playground".
        log_size: The maximum size of each server's write-ahead log, in bytes.
        sparse: Whether a new playground allocates disk space only when it is written, instead of in advance.
            The commands set it to save space. Tests and benchmarks do not, so that they run as production does.
        volumehost: Whether to run a volume host, as a new playground does by default. Without root it serves only NBD.
        files: Add metaservers for shared file systems. They remain part of the playground.
        metaservers: The number of metaservers that `files` adds, and of their copysets.
        snapshotclone: Add the snapshotclone service. The commands always set it. Tests may run their own instances.
        backup_store: Run that service with this directory or s3:// location for backups. `down` never deletes it.
        encryption_keys: The file with the keyring for encryption at rest. With `backup_store`, there is a default.
        places: The address, network namespace and data directory of processes, by name. The caller must be able to
            reach these addresses.
        file_cache: The `file_cache` settings of the volume host. They apply from its next start.
        fs_worker: Settings of the maintenance worker. They apply from its next start.
        tls: The TLS mode, which can change while the playground runs. One that is created without it has no TLS.
    """

    chunkservers: int | None = None
    processes_per_disk: int | None = None
    local_pools: tuple[str, ...] = ()
    disk_size: int | None = None
    log_size: int = state.LOG_SIZE
    sparse: bool = False
    volumehost: bool | None = None
    files: bool = False
    metaservers: int = METASERVERS
    snapshotclone: bool = False
    backup_store: str | None = None
    encryption_keys: Path | None = None
    places: Mapping[str, state.Place] | None = None
    file_cache: Mapping[str, bool | float | str] | None = None
    fs_worker: Mapping[str, int | float | str] | None = None
    tls: TlsMode | None = None


@dataclass(frozen=True)
class ProcessStatus:
    """The state, resource usage, ports and log file of one playground process."""

    name: str
    pid: int
    running: bool
    usage: ProcessUsage | None
    ports: dict[str, int]
    log: Path


class Playground:
    """A local cluster in `directory`.

    `progress` is called with a message for each step. `environment` has additional variables for the daemons.
    Without `node_sockets`, clients reach the servers on their own node over TCP too.
    """

    def __init__(
        self,
        directory: Path,
        progress: Progress = lambda _text: None,
        environment: Mapping[str, str] | None = None,
        *,
        node_sockets: bool = True,
    ) -> None:
        self._node_sockets = node_sockets
        self.directory = directory.absolute()
        self.environment = dict(environment or {})
        self._progress = progress

    # ---- Inspection

    @property
    def exists(self) -> bool:
        return (self.directory / "state.json").exists()

    def layout(self) -> PlaygroundLayout:
        """Load the playground's layout, or raise NotFound if the directory has no playground."""
        stored = state.load(self.directory)
        if stored is None:
            raise NotFound(
                "there is no playground", where=str(self.directory), todo="Start one with `curve playground up`"
            )
        return PlaygroundLayout(self.directory, stored)

    def status(self) -> list[ProcessStatus]:
        layout = self.layout()
        found = []
        for name in process_names(layout.state):
            process = layout.state.identity(name)
            running = is_alive(process)
            ports = {k.partition(".")[2]: v for k, v in layout.state.ports.items() if k.partition(".")[0] == name}
            found.append(
                ProcessStatus(
                    name,
                    process.pid if process is not None and running else 0,
                    running,
                    usage(process.pid) if process is not None and running else None,
                    ports,
                    layout.logs / f"{name}.log",
                )
            )
        return found

    def identity(self, name: str) -> ProcessIdentity | None:
        """Return the identity of the named process if it is running, or None."""
        process = self.layout().state.identity(name)
        return process if is_alive(process) else None

    def processes(self) -> list[ProcessIdentity]:
        """Return all running processes of this playground, including the data processes of volumes and mounts."""
        layout = self.layout()
        found = {
            process for name in layout.state.processes if (process := layout.state.identity(name)) and is_alive(process)
        }
        return sorted(found | set(find_marked(layout.state.mark)), key=lambda process: process.pid)

    # ---- Startup

    async def up(self, options: PlaygroundOptions, *, timeout: float = 60.0) -> PlaygroundLayout:
        """Start all processes that are not running, and wait until the cluster is healthy.

        Raises:
            NoSpace: The directory's file system is too small.
            NotFound: etcd is not installed.
            FailedPrecondition: The options conflict with the existing playground, or a new one would adopt other files.
            Unavailable: A process exited, or the cluster was not healthy within `timeout` seconds.
            CurveError: The extra `server` is not installed.
        """
        check_server_extra()
        find_etcd()
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise FailedPrecondition(
                f"cannot create the playground directory: {error.strerror}",
                where=str(self.directory),
                todo="Choose another --dir",
            ) from error
        if (taken := self._own_entries()) and not self.exists:
            raise FailedPrecondition(
                f"cannot create a playground: it would overwrite or delete {', '.join(each.name for each in taken)}",
                where=str(self.directory),
                todo="Choose another --dir, or move those files away",
            )
        with state.exclusive(self.directory):
            layout = self._prepare(options)
            began = time.time()
            started = self.start_missing(layout)
            # The commands that repair an unhealthy cluster need this file, so it must not wait for the health.
            layout.client_file.write_text((self.directory / "config" / "client.yaml").read_text())
            wait = StartupWaiter(layout, started, timeout, start_missing=self.start_missing, progress=self._progress)
            client = MdsClient(layout.mds_addresses, tls=layout.tls, deadline=2.0)
            try:
                await wait.for_mds(client)
                # A new pool waits for one or two heartbeats, so the two kinds of pool wait at the same time.
                # If both fail, the error of the block pools is raised, because it is the cause.
                await gather_all([wait.for_block_pools(client), wait.for_meta_pool(client)])
                await wait.for_health(client, began)
                if layout.state.snapshotclone:
                    await wait.for_snapshotclone(client)
            finally:
                await client.close()
            if layout.state.volumehost:
                await wait.for_volumehost()
            return layout

    def start_missing(self, layout: PlaygroundLayout, leave: Collection[str] = ()) -> list[str]:
        """Start every process that is not running and not in `leave`, and return their names.

        Each process is recorded in the state file before the next one is started.
        """
        started = []
        environment = {k: v for k, v in os.environ.items() if not k.startswith("CURVE_")} | self.environment
        environment[MARK] = layout.state.mark
        unrecorded = self._unrecorded_processes(layout)
        for program in layout.programs().values():
            if program.name in leave or is_alive(layout.state.identity(program.name)):
                continue
            running_copy = next((process for process in unrecorded if command_line(process.pid) == program.argv), None)
            # An earlier `up` was interrupted after starting this process but before recording it.
            if running_copy is not None:
                layout.state.processes[program.name] = (running_copy.pid, running_copy.started)
                continue
            # Without a keeper, mounts may have lost their last descriptor. They must go before the volume host starts.
            if program.name == "keeper":
                self._clean_dead_mounts(layout)
            self._progress(f"starting {program.name}")
            process = spawn(program.argv, program.log, environment, program.namespace)
            layout.state.processes[program.name] = (process.pid, process.started)
            state.save(self.directory, layout.state)
            started.append(program.name)
        state.save(self.directory, layout.state)
        return started

    def _load_or_create_state(self, options: PlaygroundOptions) -> state.PlaygroundState:
        """Return the state of a new playground, or the stored one with those options applied that may change."""
        settings = state.load(self.directory)
        if settings is None:
            count = 3 if options.chunkservers is None else options.chunkservers
            size = DEFAULT_DISK_SIZE if options.disk_size is None else options.disk_size
            _check_count(count)
            places = dict(options.places or {})
            settings = state.PlaygroundState(
                mark=state.new_mark(),
                chunkservers=count,
                processes_per_disk=options.processes_per_disk or 1,
                local_pools=options.local_pools,
                disk_size=size,
                log_size=options.log_size,
                sparse=options.sparse,
                volumehost=options.volumehost is not False,
                places=places,
            )
            self._check_space(settings)
        else:
            self._check_same(settings, options)
            if options.processes_per_disk not in (None, settings.processes_per_disk):
                self._increase_processes(settings, options.processes_per_disk or 1)
            if options.volumehost is not None:
                settings.volumehost = options.volumehost
            if options.places is not None:
                settings.places = dict(options.places)
        if options.file_cache is not None:
            settings.file_cache = dict(options.file_cache)
        if options.fs_worker is not None:
            settings.fs_worker = dict(options.fs_worker)
        return settings

    def _prepare(self, options: PlaygroundOptions) -> PlaygroundLayout:
        """Write the state and the configuration files, and stop the daemons that must restart for new settings."""
        is_new = not self.exists
        settings = self._load_or_create_state(options)
        former_keys = settings.encryption_keys
        _apply_backup_store_and_keys(settings, options, self.directory)
        changes_keys = settings.encryption_keys != former_keys
        settings.snapshotclone |= options.snapshotclone or bool(settings.backup_store)
        adds_files = options.files and not settings.metaservers
        if adds_files:
            settings.metaservers = options.metaservers
        layout = PlaygroundLayout(self.directory, settings)
        if settings.volumehost and layout.socket_too_long:
            raise InvalidArgument(
                "the path is too long for Unix sockets", where=str(self.directory), todo="Choose a shorter --dir"
            )
        if options.tls is not None:
            # An existing playground has its certificate already, or `_check_same` would have refused the option.
            if is_new:
                settings.tls = issue_certificate(self.directory.absolute() / "tls").model_dump(mode="json")
            assert layout.tls is not None
            write_mode(layout.tls, options.tls)
        running = [name for name in settings.processes if is_alive(settings.identity(name))]
        if not running:
            self._stop_orphans(settings)
        # While any daemon runs, the ports must stay: it occupies its own, and has read those of the others.
        choose_ports(settings, replace_taken=not running)
        state.save(self.directory, settings)
        if settings.tls and self._node_sockets:
            layout.sockets.mkdir(mode=0o700, exist_ok=True)
        layout.write()
        # Stop the MDSs, so that they are restarted with the new `file_store` or `encryption_keys` setting.
        if adds_files or changes_keys:
            terminate([found for name in running if kind_of(name) == "mds" and (found := settings.identity(name))])
        return layout

    def _check_same(self, settings: state.PlaygroundState, options: PlaygroundOptions) -> None:
        if options.chunkservers is not None and options.chunkservers != settings.chunkservers:
            raise FailedPrecondition(
                f"this playground has {settings.chunkservers} chunkservers, not {options.chunkservers}",
                where=str(self.directory),
                todo="Run `curve playground down --delete` first, or choose another --dir",
            )
        if options.disk_size is not None and options.disk_size != settings.disk_size:
            raise FailedPrecondition(
                f"this playground's chunkservers have {format_size(settings.disk_size)}, not "
                f"{format_size(options.disk_size)}",
                where=str(self.directory),
                todo="Run `curve playground down --delete` first, or choose another --dir",
            )
        if options.tls is not None and not settings.tls:
            raise FailedPrecondition(
                "cannot set the TLS mode: this playground was created without TLS",
                where=str(self.directory),
                todo="Run `curve playground down --delete` first, or choose another --dir",
            )

    def _increase_processes(self, settings: state.PlaygroundState, count: int) -> None:
        if count < settings.processes_per_disk or any(is_alive(settings.identity(name)) for name in settings.processes):
            raise FailedPrecondition(
                f"cannot change the processes per disk from {settings.processes_per_disk} to {count}: the number can "
                "only increase, and only while the playground is down",
                where=str(self.directory),
                todo="Run `curve playground down` first, with --delete to use fewer",
            )
        settings.processes_per_disk = count
        # The ports that follow the present ones may belong to other daemons.
        settings.ports = {
            name: port for name, port in settings.ports.items() if kind_of(name.partition(".")[0]) != "chunkserver"
        }

    def _check_space(self, wanted: state.PlaygroundState) -> None:
        """Raise NoSpace if the chunkservers stored in the playground's directory could outgrow its file system.

        Sparse pools may be larger than the free space, as long as the logs fit and one pool fits on the file system.
        """
        # A chunkserver whose place names a data directory is stored elsewhere.
        local_count = sum(1 for n in range(1, wanted.all_chunkservers + 1) if not wanted.place(f"chunkserver{n}").data)
        max_bytes = local_count * (wanted.disk_size + wanted.processes_per_disk * wanted.log_size) + GiB // 2
        total, _, free = shutil.disk_usage(self.directory)
        if wanted.sparse and wanted.disk_size <= total:
            max_bytes -= local_count * wanted.disk_size
        if free < max_bytes:
            raise NoSpace(
                f"not enough disk space: {local_count} chunkservers of {format_size(wanted.disk_size)} may grow to "
                f"{format_size(max_bytes)} with their logs, but only {format_size(free)} is free",
                where=str(self.directory),
                todo="Free up space, or choose a smaller --disk-size or another --dir",
            )

    def _stop_orphans(self, settings: state.PlaygroundState) -> None:
        """Terminate data processes that have outlived all daemons, because nothing would supervise them."""
        orphans = find_marked(settings.mark)
        if orphans:
            self._progress(f"stopping {len(orphans)} processes left over from a crash")
            terminate(orphans, timeout=1.0)

    def _clean_dead_mounts(self, layout: PlaygroundLayout) -> None:
        """Remove FUSE mounts and loop devices that a crash has left without a process to serve them.

        If any process still has /dev/fuse open, they are kept: live data processes continue to serve, and pass their
        file descriptors to the new keeper.
        """
        root = layout.host_root
        if any(holds_open(process.pid, "/dev/fuse") for process in find_marked(layout.state.mark)):
            return
        if cleanup.loops_under(root) or cleanup.fuse_mounts(root):
            self._progress("removing mounts left over from a crash")
            host = layout.state.identity("volumehost")
            others = self._unrecorded_processes(layout)
            terminate([*others, *([host] if host is not None else [])], timeout=1.0)
            cleanup.clean(root)

    def _unrecorded_processes(self, layout: PlaygroundLayout) -> list[ProcessIdentity]:
        """Return the playground's processes that the state file does not list, such as the data processes."""
        recorded = {layout.state.identity(name) for name in layout.state.processes}
        return [process for process in find_marked(layout.state.mark) if process not in recorded]

    # ---- Shutdown

    async def down(self, *, delete: bool = False) -> list[str]:
        """Detach all volumes and stop all processes, and return a message for anything that could not be cleaned up.

        With `delete`, the data is removed too. This never hangs on a broken cluster: data that cannot be flushed in
        time is discarded, as in a power failure.
        """
        if not self.exists:
            return []
        with state.exclusive(self.directory):
            layout = self.layout()
            problems = []
            if cleanup.mounts_of_devices(layout.host_root):
                self._progress("unmounting file systems on volumes")
                is_all_running = all(is_alive(layout.state.identity(name)) for name in process_names(layout.state))
                # If a daemon is down, the flush may never complete, so it gets only a short time.
                timeout = WRITE_BACK_TIMEOUT if is_all_running else 5.0
                problems += await asyncio.to_thread(cleanup.unmount_filesystems, layout.host_root, timeout=timeout)
            if is_alive(layout.state.identity("volumehost")):
                problems += await detach_all(layout, self._progress)
            self._progress("stopping processes")
            problems += self._stop_all(layout)
            problems += cleanup.clean(layout.host_root)
            layout.state.processes.clear()
            state.save(self.directory, layout.state)
            layout.client_file.unlink(missing_ok=True)
            # Deleting the directory while something is mounted in it would descend into that mount.
            if delete and not (cleanup.fuse_mounts(layout.host_root) or cleanup.loops_under(layout.host_root)):
                self._progress("deleting data")
                self._delete()
            return problems

    def _stop_all(self, layout: PlaygroundLayout) -> list[str]:
        """Stop all processes in reverse order of startup, so that none loses a dependency while it is running."""
        data = self._unrecorded_processes(layout)
        left: list[ProcessIdentity] = []
        host = layout.state.identity("volumehost")
        if host is not None:
            # Stop the volume host first, because it would restart the data processes.
            left += terminate([host])
        left += terminate(data)
        kinds: dict[str, list[ProcessIdentity]] = {}
        for name in layout.state.processes:
            process = layout.state.identity(name)
            if process is not None:
                kinds.setdefault(kind_of(name), []).append(process)
        for kind in ("keeper", "fs-worker", "snapshotclone", "metaserver", "chunkserver", "mds", "etcd"):
            left += terminate(kinds.get(kind, []))
        left += terminate(find_marked(layout.state.mark))
        names = {layout.state.identity(name): name for name in layout.state.processes}
        return [
            f"{names.get(process, 'a child process')} (PID {process.pid}) did not exit after SIGKILL"
            for process in dict.fromkeys(left)
            if is_alive(process)
        ]

    def _own_entries(self) -> list[Path]:
        return sorted(entry for entry in self.directory.iterdir() if _OWN_NAME.fullmatch(entry.name))

    def _delete(self) -> None:
        """Delete the playground's files and no others. The state file goes last, so that this can be repeated."""
        for entry in [*self._own_entries(), self.directory / "state.json"]:
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry)
            else:
                entry.unlink()


def _apply_backup_store_and_keys(settings: state.PlaygroundState, options: PlaygroundOptions, directory: Path) -> None:
    """Update these two settings. If either changes, stop the snapshotclone service, so that `up` starts it again."""
    store = _prepare_backup_store(options.backup_store) if options.backup_store else settings.backup_store
    keys = settings.encryption_keys
    if options.encryption_keys is not None:
        # This only checks that the file is a valid keyring.
        keyring.load(options.encryption_keys)
        keys = str(options.encryption_keys.absolute())
    elif store and not keys:
        keys = str(_prepare_keyring(beside=directory.absolute() if "://" in store else Path(store)))
    if (store, keys) != (settings.backup_store, settings.encryption_keys):
        settings.backup_store = store
        settings.encryption_keys = keys
        if service := settings.identity("snapshotclone"):
            terminate([service])


def _prepare_keyring(*, beside: Path) -> Path:
    """Return the default keyring for a backup store, creating it if it is missing.

    It lies outside the playground, because the backups outlive that, and playgrounds that share a store must share it.
    """
    path = beside.with_name(f"{beside.name}-keys.json")
    if not path.exists():
        content = keyring.with_new_key(None, secrets.token_bytes(keyring.KEY_BYTES)).encode()
        try:
            write_atomic(path, content.encode())
        except OSError as error:
            raise InvalidArgument(
                f"cannot create a keyring for the backups: {error.strerror}",
                where=str(path),
                todo="Pass one with --encryption-keys",
            ) from error
    return path


def _prepare_backup_store(store: str) -> str:
    """Return the absolute location of a backup store, creating it if it is a directory."""
    if "://" in store:
        location.check(store)
        return store
    try:
        Path(store).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InvalidArgument(
            f"cannot create the directory for backups: {error.strerror}", where=store, todo="Choose another --backups"
        ) from error
    return str(Path(store).absolute())


def _check_count(chunkservers: int) -> None:
    if not 1 <= chunkservers <= 32:
        raise InvalidArgument(
            f"a playground cannot have {chunkservers} chunkservers", todo="Choose 1 to 32; 3 replicas need at least 3"
        )
