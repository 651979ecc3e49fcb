"""Start, stop and inspect a playground.

Both operations are level-triggered. `up` starts whatever is not running, regardless of how an earlier command or a
crash left the directory, and waits until the cluster is healthy. `down` stops whatever is still running.

A playground is a complete Curve cluster that runs as local processes, with all its files in one directory. Its volume
host serves volumes and mounts through data processes, and its keeper holds their file descriptors across restarts.
The *state file*, `state.json`, has the settings and records each process that `up` starts.
Every process carries the playground's random mark in its environment, by which unrecorded ones are found.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from curve_storage.aio.tasks import gather_all
from curve_storage.client.backups import BackupClient
from curve_storage.crypto import keyring
from curve_storage.errors import CurveError, FailedPrecondition, InvalidArgument, NoSpace, NotFound, Unavailable
from curve_storage.model.pool_names import DEFAULT_META_POOL, DEFAULT_POOL
from curve_storage.objectstore import location
from curve_storage.playground import cleanup, state
from curve_storage.playground.certificate import issue_certificate
from curve_storage.playground.detach import detach_all
from curve_storage.playground.layout import (
    DEFAULT_DISK_SIZE,
    PlaygroundLayout,
    Program,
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
from curve_storage.proto import mds_pb2, volumehost_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.volumehost_client import volume_host_stub
from curve_storage.startup.programs import check_server_extra
from curve_storage.startup.tls_mode import TlsMode, write_mode
from curve_storage.units import GiB, format_size

POLL_INTERVAL = 0.1
WRITE_BACK_TIMEOUT = 60.0
METASERVERS = 3
_OWN_NAME = re.compile(
    r"client\.yaml|keyring\.json|config|demo|etcd|logs|objects|tls|volumehost|(chunk|meta)server[0-9]+"
)
"""The names that a playground creates in its directory, apart from its state and lock files."""

Progress = Callable[[str], None]


@dataclass(frozen=True)
class PlaygroundOptions:
    """Options for `Playground.up`. None keeps the playground's current setting, or uses the default for a new one.

    Attributes:
        local_pools: A new playground gets one more chunkserver for each of these names, such as "local@playground".
        sparse: Whether a new playground allocates disk space only when it is written, instead of in advance.
            The commands set it to save space. Tests and benchmarks do not, so that they run as production does.
        volumehost: Whether to run a volume host, as a new playground does by default. Without root it serves only NBD.
        files: Add metaservers for shared file systems. They remain part of the playground.
        metaservers: The number of metaservers that `files` adds, and of their copysets.
        snapshotclone: Add the snapshotclone service. The commands always set it. Tests may run their own instances.
        backup_store: Run that service with this directory or s3:// location for backups. `down` never deletes it.
        encryption_keys: The file with the keyring for encryption at rest.
        places: The address, network namespace and data directory of processes, by name. The caller must be able to
            reach these addresses.
        file_cache: The `file_cache` settings of the volume host. They apply from its next start.
        fs_worker: Settings of the maintenance worker. They apply from its next start.
        tls: The TLS mode, which can change while the playground runs. One that is created without it has no TLS.
    """

    chunkservers: int | None = None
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
    """

    def __init__(
        self, directory: Path, progress: Progress = lambda _text: None, environment: Mapping[str, str] | None = None
    ) -> None:
        self.directory = directory.absolute()
        self.environment = dict(environment or {})
        self._progress = progress
        # The processes that the current `up` has started.
        self._started: set[str] = set()

    # ---- Inspection

    @property
    def exists(self) -> bool:
        return (self.directory / "state.json").exists()

    def layout(self) -> PlaygroundLayout:
        """Load the playground's layout, or raise NotFound if the directory has no playground."""
        known = state.load(self.directory)
        if known is None:
            raise NotFound(
                "there is no playground", where=str(self.directory), todo="Start one with `curve playground up`"
            )
        return PlaygroundLayout(self.directory, known)

    def status(self) -> list[ProcessStatus]:
        layout = self.layout()
        found = []
        for name in process_names(layout.state):
            known = layout.state.identity(name)
            running = is_alive(known)
            ports = {k.partition(".")[2]: v for k, v in layout.state.ports.items() if k.partition(".")[0] == name}
            found.append(
                ProcessStatus(
                    name,
                    known.pid if known is not None and running else 0,
                    running,
                    usage(known.pid) if known is not None and running else None,
                    ports,
                    layout.logs / f"{name}.log",
                )
            )
        return found

    def identity(self, name: str) -> ProcessIdentity | None:
        """Return the identity of the named process if it is running, or None."""
        known = self.layout().state.identity(name)
        return known if is_alive(known) else None

    def processes(self) -> list[ProcessIdentity]:
        """Return all running processes of this playground, including the data processes of volumes and mounts."""
        layout = self.layout()
        found = {known for name in layout.state.processes if (known := layout.state.identity(name)) and is_alive(known)}
        return sorted(found | set(find_marked(layout.state.mark)), key=lambda known: known.pid)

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
            self._started = set(self.start_missing(layout))
            deadline = time.monotonic() + timeout
            client = MdsClient(layout.mds_addresses, tls=layout.tls, deadline=2.0)
            try:
                await self._wait_for_mds(layout, client, deadline)
                # A new pool waits for one or two heartbeats, so the two kinds of pool wait at the same time.
                # If both fail, the error of the block pools is raised, because it is the cause.
                pools = [self._wait_for_pool, self._wait_for_meta_pool]
                await gather_all([wait(layout, client, deadline) for wait in pools])
                await self._wait_for_health(layout, client, deadline, began)
                if layout.state.snapshotclone:
                    await self._wait_for_snapshotclone(layout, client, deadline)
            finally:
                await client.close()
            if layout.state.volumehost:
                await self._wait_for_volumehost(layout, deadline)
            layout.client_file.write_text((self.directory / "config" / "client.yaml").read_text())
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
            running_copy = next((known for known in unrecorded if command_line(known.pid) == program.argv), None)
            # An earlier `up` was interrupted after starting this process but before recording it.
            if running_copy is not None:
                layout.state.processes[program.name] = (running_copy.pid, running_copy.started)
                continue
            # Without a keeper, mounts may have lost their last descriptor. They must go before the volume host starts.
            if program.name == "keeper":
                self._clean_dead_mounts(layout)
            self._progress(f"starting {program.name}")
            known = spawn(program.argv, program.log, environment, program.namespace)
            layout.state.processes[program.name] = (known.pid, known.started)
            state.save(self.directory, layout.state)
            started.append(program.name)
        state.save(self.directory, layout.state)
        return started

    def _load_or_create_state(self, options: PlaygroundOptions) -> state.PlaygroundState:
        """Return the state of a new playground, or the stored one with those options applied that may change."""
        known = state.load(self.directory)
        if known is None:
            count = 3 if options.chunkservers is None else options.chunkservers
            size = DEFAULT_DISK_SIZE if options.disk_size is None else options.disk_size
            _check_count(count)
            places = dict(options.places or {})
            known = state.PlaygroundState(
                mark=state.new_mark(),
                chunkservers=count,
                local_pools=options.local_pools,
                disk_size=size,
                log_size=options.log_size,
                sparse=options.sparse,
                volumehost=options.volumehost is not False,
                places=places,
            )
            self._check_space(known)
        else:
            self._check_same(known, options)
            if options.volumehost is not None:
                known.volumehost = options.volumehost
            if options.places is not None:
                known.places = dict(options.places)
        if options.file_cache is not None:
            known.file_cache = dict(options.file_cache)
        if options.fs_worker is not None:
            known.fs_worker = dict(options.fs_worker)
        return known

    def _prepare(self, options: PlaygroundOptions) -> PlaygroundLayout:
        """Write the state and the configuration files, and stop the daemons that must restart for new settings."""
        is_new = not self.exists
        known = self._load_or_create_state(options)
        store = _prepare_backup_store(options.backup_store) if options.backup_store else known.backup_store
        keys = known.encryption_keys
        if options.encryption_keys is not None:
            keyring.load(options.encryption_keys)
            keys = str(options.encryption_keys.absolute())
        changes_keys = keys != known.encryption_keys
        # Stop the snapshotclone service, so that `up` starts it again with the new settings.
        if (store, keys) != (known.backup_store, known.encryption_keys):
            known.backup_store = store
            known.encryption_keys = keys
            if service := known.identity("snapshotclone"):
                terminate([service])
        known.snapshotclone |= options.snapshotclone or bool(known.backup_store)
        adds_files = options.files and not known.metaservers
        if adds_files:
            known.metaservers = options.metaservers
        layout = PlaygroundLayout(self.directory, known)
        if known.volumehost and layout.socket_too_long:
            raise InvalidArgument(
                "the path is too long for Unix sockets", where=str(self.directory), todo="Choose a shorter --dir"
            )
        if options.tls is not None:
            if is_new:
                known.tls = issue_certificate(self.directory.absolute() / "tls").model_dump(mode="json")
            assert layout.tls is not None
            write_mode(layout.tls, options.tls)
        running = [name for name in known.processes if is_alive(known.identity(name))]
        if not running:
            self._stop_orphans(known)
        # While any daemon runs, the ports must stay: it occupies its own, and has read those of the others.
        choose_ports(known, replace_taken=not running)
        state.save(self.directory, known)
        layout.write()
        # Stop the MDSs, so that they are restarted with the new `file_store` or `encryption_keys` setting.
        if adds_files or changes_keys:
            terminate([found for name in running if kind_of(name) == "mds" and (found := known.identity(name))])
        return layout

    def _check_same(self, known: state.PlaygroundState, options: PlaygroundOptions) -> None:
        if options.chunkservers is not None and options.chunkservers != known.chunkservers:
            raise FailedPrecondition(
                f"this playground has {known.chunkservers} chunkservers, not {options.chunkservers}",
                where=str(self.directory),
                todo="Run `curve playground down --delete` first, or choose another --dir",
            )
        if options.disk_size is not None and options.disk_size != known.disk_size:
            raise FailedPrecondition(
                f"this playground's chunkservers have {format_size(known.disk_size)}, not "
                f"{format_size(options.disk_size)}",
                where=str(self.directory),
                todo="Run `curve playground down --delete` first, or choose another --dir",
            )
        if options.tls is not None and not known.tls:
            raise FailedPrecondition(
                "cannot set the TLS mode: this playground was created without TLS",
                where=str(self.directory),
                todo="Run `curve playground down --delete` first, or choose another --dir",
            )

    def _check_space(self, wanted: state.PlaygroundState) -> None:
        """Raise NoSpace if the chunkservers stored in the playground's directory could outgrow its file system.

        Sparse pools may be larger than the free space, as long as the logs fit and one pool fits on the file system.
        """
        local_count = sum(1 for n in range(1, wanted.all_chunkservers + 1) if not wanted.place(f"chunkserver{n}").data)
        max_bytes = local_count * (wanted.disk_size + wanted.log_size) + GiB // 2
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

    def _stop_orphans(self, known: state.PlaygroundState) -> None:
        """Terminate data processes that have outlived all daemons, because nothing would supervise them."""
        orphans = find_marked(known.mark)
        if orphans:
            self._progress(f"stopping {len(orphans)} processes left over from a crash")
            terminate(orphans, timeout=1.0)

    def _clean_dead_mounts(self, layout: PlaygroundLayout) -> None:
        """Remove FUSE mounts and loop devices that a crash has left without a process to serve them.

        If any process still has /dev/fuse open, they are kept: live data processes continue to serve, and pass their
        file descriptors to the new keeper.
        """
        root = layout.host_root
        if any(holds_open(known.pid, "/dev/fuse") for known in find_marked(layout.state.mark)):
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
        return [known for known in find_marked(layout.state.mark) if known not in recorded]

    # ---- Waiting for readiness

    async def _wait_for_mds(self, layout: PlaygroundLayout, client: MdsClient, deadline: float) -> None:
        async def ready() -> str | None:
            await client.admin.GetStatus(mds_pb2.Empty(), timeout=2.0)
            return None

        await self._wait_until("the MDS to elect a leader", layout, deadline, ready)

    async def _wait_for_pool(self, layout: PlaygroundLayout, client: MdsClient, deadline: float) -> None:
        count = layout.state.all_chunkservers

        async def registered() -> str | None:
            reply = await client.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=2.0)
            online = _online(reply, mds_pb2.POOL_KIND_BLOCK)
            return None if online >= count else f"{online} of {count} chunkservers are online"

        await self._wait_until("the chunkservers to register", layout, deadline, registered)
        pools = await client.topology.ListPools(mds_pb2.Empty(), timeout=5.0)
        replicas = {DEFAULT_POOL: min(3, layout.state.chunkservers)} | dict.fromkeys(layout.state.local_pools, 1)
        missing = sorted(replicas.keys() - {pool.name for pool in pools.pools if pool.copysets_healthy})
        if not missing:
            return

        async def created() -> str | None:
            for name in missing:
                request = mds_pb2.CreatePoolRequest(name=name, replicas=replicas[name])
                await client.topology.CreatePool(request, timeout=max(2.0, min(20.0, deadline - time.monotonic())))
            return None

        await self._wait_until("the pool to be created", layout, deadline, created)

    async def _wait_for_meta_pool(self, layout: PlaygroundLayout, client: MdsClient, deadline: float) -> None:
        async def created() -> str | None:
            reply = await client.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=2.0)
            if (online := _online(reply, mds_pb2.POOL_KIND_META)) < layout.state.metaservers:
                return f"{online} of {layout.state.metaservers} are online"
            # The block pools come first, so that every playground has the same pool IDs.
            existing = await client.topology.ListPools(mds_pb2.Empty(), timeout=2.0)
            if {DEFAULT_POOL, *layout.state.local_pools} - {pool.name for pool in existing.pools}:
                return "the block pools do not exist yet"
            request = mds_pb2.CreatePoolRequest(
                name=DEFAULT_META_POOL, copysets=layout.state.metaservers, kind=mds_pb2.POOL_KIND_META
            )
            await client.topology.CreatePool(request, timeout=max(2.0, min(20.0, deadline - time.monotonic())))
            return None

        if layout.state.metaservers:
            await self._wait_until("the metaservers", layout, deadline, created)

    async def _wait_for_health(
        self, layout: PlaygroundLayout, client: MdsClient, deadline: float, began: float
    ) -> None:
        """Wait until the cluster is healthy and every newly started daemon has reported since the wall time `began`.

        Without the second condition, the MDS could report the health from before a crash.
        """

        async def healthy() -> str | None:
            known = await client.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=2.0)
            reported = {one.address for one in known.chunkservers if one.last_heartbeat_ms >= began * 1000}
            for name in sorted(self._started):
                if f"{name}.data" in layout.state.ports and layout.address(f"{name}.data") not in reported:
                    return f"{name} has not reported yet"
            reply = await client.admin.GetStatus(mds_pb2.Empty(), timeout=2.0)
            if reply.health == "healthy":
                return None
            return "; ".join(reason.message for reason in reply.reasons) or str(reply.health)

        await self._wait_until("the cluster to be healthy", layout, deadline, healthy)

    async def _wait_for_snapshotclone(self, layout: PlaygroundLayout, client: MdsClient, deadline: float) -> None:
        async def answers() -> str | None:
            service = BackupClient(client, layout.tls)
            await (service.list_backups() if layout.state.backup_store else service.rpc.ListTasks(mds_pb2.Empty()))
            return None

        await self._wait_until("the snapshotclone service", layout, deadline, answers)

    async def _wait_for_volumehost(self, layout: PlaygroundLayout, deadline: float) -> None:
        async def answers() -> str | None:
            await volume_host_stub(layout.host_socket).Info(volumehost_pb2.InfoRequest(), timeout=2.0)
            return None

        await self._wait_until("the volume host", layout, deadline, answers)

    async def _wait_until(
        self, what: str, layout: PlaygroundLayout, deadline: float, check: Callable[[], Awaitable[str | None]]
    ) -> None:
        """Poll `check` until it returns None. Its result or its CurveError is shown as the reason for waiting."""
        self._progress(f"waiting for {what}")
        shown = ""
        while True:
            try:
                reason = await check()
            except CurveError as error:
                reason = str(error)
            if reason is None:
                return
            dead = [p for p in layout.programs().values() if not is_alive(layout.state.identity(p.name))]
            # This process was still exiting from an earlier kill when `up` found it alive.
            if dead and dead[0].name not in self._started:
                self._started |= set(self.start_missing(layout))
                continue
            if dead:
                raise self._exited_error(dead[0])
            if time.monotonic() >= deadline:
                raise Unavailable(
                    f"timed out waiting for {what}: {reason}",
                    where=str(self.directory),
                    todo="See `curve playground logs`, or run `curve playground up` again to keep waiting",
                )
            # Only the start is compared, so that a reason whose details keep changing is shown once.
            if reason[:40] != shown:
                shown = reason[:40]
                self._progress(f"waiting for {what}: {reason[:100]}")
            await asyncio.sleep(POLL_INTERVAL)

    def _exited_error(self, program: Program) -> Unavailable:
        return Unavailable(
            f"{program.name} has exited; its last log lines are:\n{last_lines(program.log)}\n",
            where=str(self.directory),
            todo=f"Fix the error and run `curve playground up` again. The full log is {program.log}",
        )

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
            known = layout.state.identity(name)
            if known is not None:
                kinds.setdefault(kind_of(name), []).append(known)
        for kind in ("keeper", "fs-worker", "snapshotclone", "metaserver", "chunkserver", "mds", "etcd"):
            left += terminate(kinds.get(kind, []))
        left += terminate(find_marked(layout.state.mark))
        names = {layout.state.identity(name): name for name in layout.state.processes}
        return [
            f"{names.get(known, 'a child process')} (PID {known.pid}) did not exit after SIGKILL"
            for known in dict.fromkeys(left)
            if is_alive(known)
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


def _online(reply: mds_pb2.ListChunkServersReply, kind: int) -> int:
    return sum(1 for c in reply.chunkservers if c.kind == kind and c.online == mds_pb2.ONLINE_STATE_ONLINE)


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


def last_lines(log: Path, count: int = 3) -> str:
    try:
        lines = log.read_text(errors="replace").splitlines()
    except OSError:
        return ""
    return "\n".join(line[:500] for line in lines[-count:])
