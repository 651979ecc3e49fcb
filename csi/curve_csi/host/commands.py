"""Running the system's tools with a deadline, in the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from curve_storage.errors import DeadlineExceeded, FailedPrecondition, Internal

KILL = 1.0  # seconds for a killed process to end


class Output(NamedTuple):
    """data: what the tool printed, as bytes; out: the same as text."""

    code: int
    data: bytes
    err: str

    @property
    def out(self) -> str:
        return self.data.decode(errors="replace")


async def run(
    command: Sequence[str],
    *,
    deadline: float | None,
    ok: Sequence[int] = (0,),
    standstill: bool = False,
    given: bytes = b"",
) -> Output:
    """`given` is its standard input. `standstill`: the deadline ends a tool that does nothing, not one that works: it
    goes on for as long as it has used the processor in the last `deadline` seconds. None: nothing ends it.

    Raises DeadlineExceeded (the process is killed, and left behind if the kernel holds it), Internal for an exit
    code not in `ok`, FailedPrecondition when the tool is not installed."""
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE if given else asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
    except FileNotFoundError as error:
        raise FailedPrecondition(
            f"{command[0]} is not installed here", where=command[0], todo="Use the product's image"
        ) from error
    end = asyncio.ensure_future(process.communicate(given or None))
    try:
        used = processor_time(process.pid)
        while not (await asyncio.wait([end], timeout=deadline))[0]:
            before, used = used, processor_time(process.pid)
            if not standstill or used == before:
                raise DeadlineExceeded(
                    f"{'did nothing for' if standstill else 'did not finish within'} {deadline:g} s",
                    where=" ".join(command),
                    todo="It is tried again",
                )
    except BaseException:
        if process.returncode is None:
            process.kill()
            await asyncio.wait([end], timeout=KILL)
        end.cancel()
        raise
    out, err = end.result()
    result = Output(process.returncode or 0, out, err.decode(errors="replace"))
    if result.code not in ok:
        text = (result.err or result.out).strip().splitlines()
        raise Internal(
            f"exit code {result.code}: {' / '.join(text[-3:])}", where=" ".join(command), todo="See the message"
        )
    return result


def processor_time(process: int) -> int:
    """In clock ticks, of the process and the kernel for it (proc(5), stat); -1 when it has ended."""
    try:
        fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return -1
    return int(fields[11]) + int(fields[12])
