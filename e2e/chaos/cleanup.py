"""Remove the processes and loop devices that a killed chaos run left behind.

Processes are found by an environment variable, and loop devices by state files. Mounts and network namespaces need no
cleanup: they belong to the run's private mount namespace and disappear with its last process.
"""

import contextlib
import json
import shutil
import time
from pathlib import Path

from curve_storage.block.attach import loop
from curve_storage.errors import CurveError
from curve_storage.playground import processes
from curve_storage.playground.processes import ProcessIdentity, terminate

_CLEANUP_TIMEOUT = 90.0
# The name must not start with CURVE_: such variables configure the daemons and are not inherited by them.
RUN_MARKER_VARIABLE = "CHAOS_RUN"


def find_processes(directory: Path) -> list[ProcessIdentity]:
    """Return the running processes of the chaos run in `directory`, excluding this process."""
    return processes.find_marked(str(directory), variable=RUN_MARKER_VARIABLE)


def find_loop_devices(directory: Path) -> list[loop.LoopDevice]:
    """Return the loop devices that the run recorded and that are still attached.

    They cannot be recognized by their backing files, whose paths are meaningless outside the run's mount namespace.
    """
    found = []
    for note in directory.glob("disks/*/device"):
        with contextlib.suppress(ValueError, OSError):
            number, sequence = map(int, note.read_text().split())
            found.append(loop.find_binding(number, sequence))
    for note in directory.glob("pg/volumehost/volumes/*/state.json"):
        with contextlib.suppress(ValueError, OSError, KeyError):
            state = json.loads(note.read_bytes())
            found.append(loop.find_binding(int(state["loop_number"]), int(state["loop_sequence"])))
    return [device for device in found if device is not None]


def clean(directory: Path, *, delete: bool) -> list[str]:
    """Kill the run's processes, detach its loop devices and, if `delete` is set, remove its data.

    Returns:
        A message for each process or device that could not be removed.
    """
    deadline = time.monotonic() + _CLEANUP_TIMEOUT
    while True:
        # Repeat, because a process that is blocked in I/O can exit only after the process that serves the I/O has.
        left = terminate(find_processes(directory), timeout=3.0)
        for device in find_loop_devices(directory):
            with contextlib.suppress(CurveError, OSError):
                loop.detach(device, force=True, timeout=0.2)
        still = find_loop_devices(directory)
        if not (left or still) or time.monotonic() > deadline:
            break
        time.sleep(0.2)
    problems = [f"process {known.pid} did not exit" for known in left]
    problems += [f"{device.path} is still bound to {device.backing}" for device in still]
    if delete and not problems:
        for entry in directory.iterdir() if directory.is_dir() else ():
            if entry.name not in ("lock", "logs"):
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    return problems
