"""Run system commands from the event loop, with a timeout."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from curve_storage.errors import DeadlineExceeded, FailedPrecondition, Internal, InvalidArgument

# Seconds to wait for a killed process to exit.
KILL_TIMEOUT = 1.0


class Output(NamedTuple):
    """The result of a command: its exit code, its standard output as bytes, and its standard error as text."""

    code: int
    data: bytes
    err: str

    @property
    def out(self) -> str:
        """The standard output as text."""
        return self.data.decode(errors="replace")


async def run(
    command: Sequence[str],
    *paths: str | Path,
    deadline: float | None,
    ok: Sequence[int] = (0,),
    idle_only: bool = False,
    stdin: bytes = b"",
) -> Output:
    """Run a command and return its output.

    Args:
        command: The program and its options.
        paths: Its operands. They must be absolute paths, which no program takes for an option or, as mount does with
            `LABEL=x` and `host:/x`, for something to look up.
        deadline: The timeout in seconds, or None for no timeout.
        ok: The exit codes that count as success.
        idle_only: Whether the timeout applies only to an idle command. The command may then run for as long as it
            has used CPU time in the last `deadline` seconds.
        stdin: The command's standard input.

    Raises:
        DeadlineExceeded: The command timed out. It is killed, but remains if it is blocked in the kernel.
        Internal: The exit code is not in `ok`.
        FailedPrecondition: The command is not installed.
        InvalidArgument: A path is not absolute.
    """
    for path in map(str, paths):
        if not path.startswith("/") or "\0" in path:
            raise InvalidArgument(f"{path!r} is not an absolute path", where=command[0], todo="Correct the request")
    command = [*command, *map(str, paths)]
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE if stdin else asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
    except FileNotFoundError as error:
        raise FailedPrecondition(
            f"the command {command[0]} is not installed",
            where=command[0],
            todo="Run the driver from the Curve container image",
        ) from error
    end = asyncio.ensure_future(process.communicate(stdin or None))
    try:
        used = cpu_ticks(process.pid)
        while not (await asyncio.wait([end], timeout=deadline))[0]:
            before, used = used, cpu_ticks(process.pid)
            if not idle_only or used == before:
                raise DeadlineExceeded(
                    f"the command {'made no progress for' if idle_only else 'did not finish within'} {deadline:g} s",
                    where=" ".join(command),
                    todo="The operation is retried automatically",
                )
    except BaseException:
        if process.returncode is None:
            process.kill()
            await asyncio.wait([end], timeout=KILL_TIMEOUT)
        end.cancel()
        raise
    out, err = end.result()
    result = Output(process.returncode or 0, out, err.decode(errors="replace"))
    if result.code not in ok:
        text = (result.err or result.out).strip().splitlines()
        raise Internal(
            f"the command failed with exit code {result.code}: {' / '.join(text[-3:])}",
            where=" ".join(command),
            todo="Fix the cause that the command reports",
        )
    return result


def cpu_ticks(pid: int) -> int:
    """Return the user and system CPU time of a process in clock ticks (see proc(5)), or -1 if it has exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return -1
    # These are utime and stime, counted from the field after the command's name, which may contain spaces.
    return int(fields[11]) + int(fields[12])
