"""Describe the machine and the commit on which a benchmark runs."""

import os
import platform
import subprocess
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
_PRODUCT = ("storage_daemon", "setup.py", "pyproject.toml", "requirements.lock")


@dataclass(frozen=True)
class Machine:
    """A machine's hardware and kernel. `load` is its load average over the last minute."""

    cpu: str
    cores: int
    memory_bytes: int
    is_virtual: bool
    kernel: str
    load: float


def describe_machine() -> Machine:
    cpuinfo = Path("/proc/cpuinfo").read_text()
    return Machine(
        cpu=cpu_model(cpuinfo) or platform.machine(),
        cores=os.cpu_count() or 0,
        memory_bytes=os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),
        is_virtual="hypervisor" in cpuinfo.split(),
        kernel=platform.release().partition("-")[0],
        load=round(os.getloadavg()[0], 2),
    )


def cpu_model(cpuinfo: str) -> str:
    for line in cpuinfo.splitlines():
        key, _, value = line.partition(":")
        if key.strip() == "model name":
            return value.strip()
    return ""


def current_commit() -> str:
    head = subprocess.run(["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=True)
    return head.stdout.strip()


def has_changed_since(commit: str) -> bool:
    """Return whether the sources of the storage daemons in the working tree differ from those of `commit`."""
    return subprocess.run(["git", "diff", "--quiet", commit, "--", *_PRODUCT], cwd=ROOT).returncode != 0
