"""Tear down the test cluster, whether it is running, partly started, or has lost its supervisor.

Teardown needs no cooperation from the cluster's processes. It finds cgroups and network namespaces by name, mounts by
their location below the data directory, and loop devices as described in `loop_devices`. Each step inspects the actual
state of the host and is idempotent.
"""

import os
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from curve_storage.errors import Aborted
from curve_storage.system.mountinfo import mounts
from testkit.testcluster.command import run
from testkit.testcluster.host import cgroups, loop_devices, network
from testkit.testcluster.host.state import State, StateFile
from testkit.testcluster.paths import ClusterPaths

TIMEOUT = 10.0
SYSCTLS = Path("/proc/sys")


def tear_down(places: ClusterPaths, state: State | None) -> list[str]:
    """Remove everything except logs and caches, and return a message for each resource that remains."""
    if state is not None and (supervisor := state.supervisor_pid()) is not None:
        os.kill(supervisor, signal.SIGKILL)
    data = state.places.cluster_dir if state else places.cluster_dir
    lost = file_systems_of("")
    errors = [] if (error := _kill_everything()) is None else [error]
    # The files that back the nodes' loop devices can be found only while the root disks are mounted.
    disks = {mount.target for mount in mounts() if mount.target.parent == data.resolve()}
    for disk in disks:
        errors += detach_loops(disk, lost)
    unmount_below(data.resolve())
    # Mount namespaces that other programs have created since then keep a disk mounted until its directory is removed.
    for disk in disks:
        disk.rmdir()
    errors += [error for error in detach_loops(data, lost) if error not in errors]
    for name in network.namespaces():
        network.remove(name)
    try:
        cgroups.remove()
    except Aborted as failure:
        errors.append(str(failure))
    if state is not None:
        restore_sysctls(state.sysctls)
    remove_data(data)
    if not errors:
        StateFile(places.state).remove()
        shutil.rmtree(places.runtime, ignore_errors=True)
    return errors


def file_systems_of(group: str) -> set[int]:
    """Return the devices of the file systems that the processes in a cgroup have mounted.

    Call this before killing them, so that their loop devices can be identified afterwards.
    """
    tables = []
    for process in cgroups.processes(group):
        try:
            tables.append(mounts(process))
        except OSError:
            # The process has exited.
            continue
    return loop_devices.mounted_devices(tables)


def _kill_everything() -> str | None:
    try:
        cgroups.kill()
        end = time.monotonic() + TIMEOUT
        while strays := network.processes_in(network.namespaces()):
            for process in strays:
                try:
                    os.kill(process, signal.SIGKILL)
                except ProcessLookupError:
                    pass
            if time.monotonic() > end:
                return f"processes {sorted(strays)} did not exit after SIGKILL"
            time.sleep(0.02)
    except Aborted as error:
        return str(error)
    return None


def detach_loops(data: Path, lost: set[int]) -> list[str]:
    """Detach the loop devices of stopped nodes, and return a message for each one that is still in use.

    `data` is the data directory of the cluster or of one node, and `lost` is the result of `file_systems_of`.
    """
    candidates = loop_devices.attached()
    if not candidates:
        return []
    living = loop_devices.mounted_devices(loop_devices.living_mounts())
    files = loop_devices.files_below(data, {loop.inode for loop in candidates})
    remaining = loop_devices.detach(loop_devices.select_orphaned(candidates, files, living, lost))
    return [f"/dev/loop{loop.number} ({loop.path}) is still in use" for loop in remaining]


def unmount_below(directory: Path) -> None:
    """Unmount everything below a directory in the host's mount namespace, innermost first."""
    for mount in reversed(mounts()):
        if mount.target.is_relative_to(directory):
            run(["umount", "--lazy", str(mount.target)])


def restore_sysctls(changed: dict[str, list[str]]) -> None:
    """Restore each changed sysctl, unless something else has modified it in the meantime."""
    for name, (before, ours) in changed.items():
        path = SYSCTLS / name
        if path.read_text().strip() == ours:
            path.write_text(before)


def remove_data(data: Path) -> None:
    """Delete the cluster's data except for its logs, which are kept until the next start."""
    if not data.is_dir():
        return
    entries = [entry for entry in data.iterdir() if entry.name != "logs"]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda entry: run(["rm", "-rf", "--one-file-system", entry]), entries))
