"""The `curve playground` commands, which run a complete cluster as processes on this machine."""

import asyncio
import os
import shlex
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.status import Status
from rich.text import Text

from curve_storage.cli.connect import OutputOption
from curve_storage.cli.output import Column, Format, show_rows, size
from curve_storage.cli.terminal import console, say
from curve_storage.client.config import CONFIG_VARIABLE, PLAYGROUND_VARIABLE, SYSTEM_CONFIG, playground_directory
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.model.disk_processes import MAX_PROCESSES
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.demo import run_demo
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.startup.tls_mode import TlsMode
from curve_storage.units import MiB, format_size, parse_size

MIN_USEFUL_DISK_SIZE = 1152 * MiB
"""A pool size that holds a volume of 1 GiB, in addition to the chunk headers and the pool's reserve."""

app = typer.Typer(help="Run a complete cluster on this machine, for experiments and tests.", no_args_is_help=True)

DirectoryOption = Annotated[
    Path | None,
    typer.Option(
        "--dir",
        envvar=PLAYGROUND_VARIABLE,
        help="Playground directory. Default: ~/.local/share/curve/playground.",
        show_default=False,
    ),
]

PROCESS_COLUMNS = (
    Column("PROCESS", lambda r: r["name"]),
    Column("STATE", lambda r: Text("running", "green") if r["running"] else Text("not running", "red")),
    Column("PID", lambda r: str(r["pid"] or "-"), right=True),
    Column("CPU", lambda r: f"{r['cpu_seconds']:.1f} s", right=True),
    Column("MEMORY", lambda r: size(r["memory"]), right=True),
    Column("PORTS", lambda r: " ".join(f"{k}={v}" for k, v in r["ports"].items())),
    Column("LOG", lambda r: r["log"]),
)


class ProgressPrinter:
    """Prints progress to standard error: one updating line on a terminal, and otherwise one line per step."""

    def __init__(self) -> None:
        self._console = console(err=True)
        self._started = time.monotonic()
        self._last = ""
        self._status: Status | None = None
        if self._console.is_terminal:
            self._status = self._console.status("starting")
            self._status.start()

    def __call__(self, text: str) -> None:
        if text == self._last:
            return
        self._last = text
        line = Text(f"{time.monotonic() - self._started:5.1f} s  {text}")
        if self._status is not None:
            self._status.update(line)
        else:
            self._console.print(line, soft_wrap=True)

    def stop(self) -> float:
        """Stop the progress display and return the elapsed seconds."""
        if self._status is not None:
            self._status.stop()
        return time.monotonic() - self._started


def _playground(directory: Path | None) -> tuple[Playground, ProgressPrinter]:
    steps = ProgressPrinter()
    return Playground(directory or playground_directory(), steps), steps


@app.command()
def up(
    directory: DirectoryOption = None,
    chunkservers: Annotated[
        int | None, typer.Option(help="Number of chunkservers, each in its own zone. Default: 3.", show_default=False)
    ] = None,
    processes_per_disk: Annotated[
        int | None,
        typer.Option(min=1, max=MAX_PROCESSES, help="Processes of each chunkserver. Default: 1.", show_default=False),
    ] = None,
    disk_size: Annotated[
        str | None, typer.Option("--disk-size", help="Capacity of each chunkserver. Default: 4Gi.", show_default=False)
    ] = None,
    preallocate: Annotated[
        bool,
        typer.Option(
            "--preallocate",
            help="Allocate the whole capacity of a new playground in advance, as a real cluster does. "
            "Otherwise it uses disk space only for what is written.",
        ),
    ] = False,
    files: Annotated[bool, typer.Option("--files", help="Add three metaservers, for shared file systems.")] = False,
    backups: Annotated[
        str | None,
        typer.Option(
            metavar="LOCATION",
            help="Keep backups in this directory or in s3://BUCKET/PATH. "
            "The S3 endpoint and credentials come from the AWS variables of the environment.",
        ),
    ] = None,
    encryption_keys: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Keyring for encryption at rest; see `curve key generate`. With --backups, the default is "
            "NAME-keys.json beside that directory or, for S3, beside the playground's. It is created if it is missing.",
        ),
    ] = None,
    tls: Annotated[
        TlsMode | None,
        typer.Option(
            metavar="MODE",
            help="Use TLS in this mode, Encrypt or AuthenticateOnly. Repeat the command to change the mode. "
            "A playground that is created without this option has no TLS.",
        ),
    ] = None,
    timeout: Annotated[float, typer.Option(help="Seconds to wait for the cluster to become healthy.")] = 90.0,
) -> None:
    """Start a local cluster (etcd, three MDSs, chunkservers and the other daemons) and wait until it is healthy.

    Only processes that are not running are started, so this is safe to repeat and also recovers the cluster after a
    crash or a reboot.
    """
    options = PlaygroundOptions(
        chunkservers=chunkservers,
        processes_per_disk=processes_per_disk,
        disk_size=_parse_disk_size(disk_size) if disk_size is not None else None,
        sparse=not preallocate,
        files=files,
        snapshotclone=True,
        backup_store=backups,
        encryption_keys=encryption_keys,
        tls=tls,
    )
    playground, steps = _playground(directory)
    try:
        layout = asyncio.run(playground.up(options, timeout=timeout))
    finally:
        seconds = steps.stop()
    out = console()
    details = f": {layout.describe()} ({seconds:.1f} s). It keeps running."
    out.print(Text.assemble("The playground is ", ("healthy", "bold green"), details), soft_wrap=True)
    is_root = os.geteuid() == 0
    if layout.state.volumehost and not is_root:
        out.print("Block devices and mounts need root. Without it, you can use volumes over NBD.")
    _print_next_steps(layout, block_device=is_root, mounts=is_root)


def _parse_disk_size(text: str) -> int:
    wanted = parse_size(text)
    if wanted < MIN_USEFUL_DISK_SIZE:
        raise InvalidArgument(
            f"a disk of {format_size(wanted)} is too small for a volume of 1 GiB",
            todo=f"Use at least --disk-size {MIN_USEFUL_DISK_SIZE // MiB}Mi",
        )
    return wanted


def shell_setup(directory: Path, environ: Mapping[str, str]) -> list[str]:
    """Return the shell commands after which all `curve` commands use the playground in `directory`."""
    commands = []
    if overriding := [name for name in (CONFIG_VARIABLE, "CURVE_VOLUMEHOST") if environ.get(name)]:
        commands.append(f"unset {' '.join(overriding)}")
    # The system's client configuration takes precedence over the playground's unless the variable is set.
    hidden = SYSTEM_CONFIG.exists() and not environ.get(PLAYGROUND_VARIABLE)
    if hidden or directory != playground_directory(environ).absolute():
        commands.append(f"export {PLAYGROUND_VARIABLE}={shlex.quote(str(directory))}")
    return commands


def _print_next_steps(layout: PlaygroundLayout, *, block_device: bool, mounts: bool) -> None:
    steps = [(command, "") for command in shell_setup(layout.directory, os.environ)]
    activate = Path(sys.prefix, "bin", "activate")
    # `make demo` and `make playground` run this command without activating the environment in the user's shell.
    if "MAKELEVEL" in os.environ and os.environ.get("VIRTUAL_ENV") != sys.prefix and activate.exists():
        steps.insert(0, (f". {shlex.quote(os.path.relpath(activate))}", ""))
    steps += [("curve status", ""), ("curve volume create /demo --size 1Gi", "")]
    if layout.state.volumehost and block_device:
        steps.append(("curve volume attach /demo", "prints a block device, for mkfs.ext4 and mount"))
    elif layout.state.volumehost:
        steps.append(("curve volume attach /demo --nbd", "prints an NBD socket, for qemu or nbdcopy"))
    if layout.state.volumehost and layout.state.metaservers and mounts:
        steps += [("curve fs create shared", ""), ("curve fs mount shared /mnt/shared", "")]
    steps.append(("curve playground down", "stops it; add --delete to remove its data"))
    say("", "Next steps:", "")
    for command, comment in steps:
        say(f"  {command:<36}  # {comment}" if comment else f"  {command}")


class DemoPrinter:
    """Prints one line for each step of the demo. On a terminal, it also shows what the demo is waiting for."""

    def __init__(self) -> None:
        self._console = console()
        self._started = time.monotonic()
        self._status = self._console.status("starting")

    def __enter__(self) -> DemoPrinter:
        summary = ": write data, kill a storage daemon, and read everything back"
        self._console.print(Text.assemble(("Curve demo", "bold"), summary))
        self._console.print()
        if self._console.is_terminal:
            self._status.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._console.is_terminal:
            self._status.stop()

    def working(self, text: str) -> None:
        self._status.update(Text(text))

    def done(self, text: str) -> None:
        self._print(Text("✓", "green"), text)

    def skipped(self, text: str) -> None:
        self._print(Text("-", "yellow"), text)

    def _print(self, symbol: Text, text: str) -> None:
        self._console.print(symbol, Text(f"{time.monotonic() - self._started:5.1f} s ", "dim"), Text(text))


@app.command()
def demo(
    directory: DirectoryOption = None,
    timeout: Annotated[float, typer.Option(help="Seconds to wait for each step.")] = 120.0,
) -> None:
    """Start the playground, write to a volume and a shared file system, kill daemons, and verify the data.

    The demo deletes its own volume and file system, both named playground-demo, and leaves the playground running.
    Without root, it uses the volume over NBD and skips the file system. Safe to repeat.
    """
    with DemoPrinter() as printer:
        result = asyncio.run(run_demo(directory or playground_directory(), printer, timeout=timeout))
    say("", f"No data was lost. The playground keeps running in {result.layout.directory}.")
    say(f"Dashboard: {result.dashboard_link}")
    if os.geteuid() != 0:
        say("To see block devices and the shared file system too, run the demo as root.")
    _print_next_steps(result.layout, block_device=result.block_device, mounts=result.mounts)


@app.command()
def down(
    directory: DirectoryOption = None,
    delete: Annotated[bool, typer.Option("--delete", help="Also delete all data of the playground.")] = False,
) -> None:
    """Detach all volumes and stop all processes. The data is kept for the next `up` unless --delete is given."""
    playground, steps = _playground(directory)
    existed = playground.exists
    try:
        problems = asyncio.run(playground.down(delete=delete))
    finally:
        steps.stop()
    for problem in problems:
        say(f"warning: {problem}", err=True)
    if not existed:
        say(f"There is no playground in {playground.directory}.")
    elif delete:
        say("The playground is down, and its data is deleted.")
    else:
        say(f"The playground is down. Its data is kept in {playground.directory} for the next `up`.")
    if problems:
        raise typer.Exit(1)


def _rows(playground: Playground) -> list[dict[str, Any]]:
    return [
        {
            "name": process_status.name,
            "running": process_status.running,
            "pid": process_status.pid,
            "cpu_seconds": process_status.usage.cpu_seconds if process_status.usage else 0.0,
            "memory": process_status.usage.memory if process_status.usage else 0,
            "ports": process_status.ports,
            "log": str(process_status.log),
        }
        for process_status in playground.status()
    ]


@app.command()
def status(directory: DirectoryOption = None, output: OutputOption = Format.TABLE) -> None:
    """List the playground's processes. The exit status is 4 if any of them is not running."""
    rows = _rows(Playground(directory or playground_directory()))
    show_rows(rows, PROCESS_COLUMNS, output, empty="")
    if not all(row["running"] for row in rows):
        raise typer.Exit(4)


@app.command()
def logs(
    process: Annotated[
        str | None, typer.Argument(metavar="PROCESS", help="A process, such as mds1. Default: all.")
    ] = None,
    directory: DirectoryOption = None,
    lines: Annotated[int, typer.Option("--lines", "-n", help="Number of lines to print from each log.")] = 20,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines until interrupted.")] = False,
) -> None:
    """Print the last lines of the logs of the playground's processes."""
    known = {
        process_status.name: process_status.log
        for process_status in Playground(directory or playground_directory()).status()
    }
    if process is not None and process not in known:
        raise NotFound(f"the playground has no process {process}", todo=f"Choose one of {', '.join(known)}")
    chosen = {process: known[process]} if process is not None else known
    offsets: dict[str, int] = {}
    for name, path in chosen.items():
        text = path.read_bytes() if path.exists() else b""
        offsets[name] = len(text)
        _print_lines(name, text.decode(errors="replace").splitlines()[-lines:] if lines > 0 else [])
    while follow:
        time.sleep(0.3)
        for name, path in chosen.items():
            if path.exists() and path.stat().st_size > offsets[name]:
                with path.open("rb") as file:
                    file.seek(offsets[name])
                    text = file.read()
                offsets[name] += len(text)
                _print_lines(name, text.decode(errors="replace").splitlines())


def _print_lines(name: str, lines: list[str]) -> None:
    for line in lines:
        say(f"{name}: {line}")
