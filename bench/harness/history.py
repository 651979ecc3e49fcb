"""Read and append to `bench/history.jsonl`, which has the machine, commit and results of each recorded run."""

import argparse
import json
import os
import platform
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
HISTORY = ROOT / "bench" / "history.jsonl"
VERSION = 1
_PRODUCT = ("storage_daemon", "operator", "csi", "pyproject.toml", "requirements.lock")


def describe_machine() -> dict[str, Any]:
    """Describe this machine's hardware, kernel, Python version and current load."""
    cpu = cpu_model(Path("/proc/cpuinfo").read_text())
    pages = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return {
        "cpu": cpu or platform.processor() or platform.machine(),
        "cores": os.cpu_count() or 0,
        "memory": pages,
        "kernel": platform.release(),
        "python": platform.python_version(),
        "load": round(os.getloadavg()[0], 2),
    }


def cpu_model(cpuinfo: str) -> str:
    for line in cpuinfo.splitlines():
        key, _, value = line.partition(":")
        if key.strip() == "model name":
            return value.strip()
    return ""


def commit() -> dict[str, Any]:
    """Return the current commit, and whether Curve's sources have uncommitted changes."""
    git = ["git", "-C", str(ROOT)]
    head = subprocess.run([*git, "rev-parse", "HEAD"], capture_output=True, text=True)
    if head.returncode:
        return {"commit": "", "changed": True}
    status = subprocess.run([*git, "status", "--porcelain", "--", *_PRODUCT], capture_output=True, text=True)
    return {"commit": head.stdout.strip(), "changed": bool(status.stdout.strip())}


def ratios(found: Mapping[str, Any]) -> dict[str, float]:
    """Return one job's ratios between targets, such as nbd/bare, using `raw_sync` for raw where available."""
    disk = found.get("raw_sync") or found.get("raw")
    shares = {}
    for key, above, below in (
        ("nbd/raw", found.get("nbd"), disk),
        ("fuse/raw", found.get("fuse"), disk),
        ("nbd/bare", found.get("nbd"), found.get("bare")),
        ("fuse/bare", found.get("fuse"), found.get("bare")),
        ("fuse/nbd", found.get("fuse"), found.get("nbd")),
    ):
        if above and below:
            shares[key] = round(above / below, 3)
    return shares


def entry(
    machine: Mapping[str, Any],
    source: Mapping[str, Any],
    results: Mapping[str, Mapping[str, Any]],
    *,
    moment: float | None = None,
) -> dict[str, Any]:
    """Build a history entry from results in the format of `build/bench.json`.

    Its `disk` field holds the raw disk and baseline figures of the same run. Entries without `tls` were recorded
    before the benchmarks used TLS.
    """
    values: dict[str, dict[str, float]] = {}
    disk: dict[str, float] = {}
    shares: dict[str, dict[str, float]] = {}
    for job, found in results.items():
        values[job] = {target: found[target] for target in ("nbd", "fuse") if target in found}
        disk.update(
            {f"{job} {target}": found[target] for target in ("raw", "raw_sync", "bare", "unsynced") if target in found}
        )
        shares[job] = ratios(found)
    when = time.gmtime(moment if moment is not None else time.time())
    return {
        "version": VERSION,
        "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", when),
        **source,
        "tls": True,
        "machine": dict(machine),
        "disk": disk,
        "values": values,
        "ratios": shares,
    }


def append(file: Path, line: Mapping[str, Any]) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("a") as out:
        out.write(json.dumps(line, sort_keys=True) + "\n")


def read(file: Path) -> list[dict[str, Any]]:
    """Return all entries, oldest first, or raise ValueError with the number of an invalid line."""
    found: list[dict[str, Any]] = []
    if not file.exists():
        return found
    for number, line in enumerate(file.read_text().splitlines(), 1):
        if not line.strip():
            continue
        try:
            data = json.loads(line)
        except ValueError as error:
            raise ValueError(f"{file}:{number}: not JSON: {error}") from None
        if not isinstance(data, dict) or data.get("version") != VERSION:
            raise ValueError(f"{file}:{number}: not a line of version {VERSION}")
        found.append(data)
    return found


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.harness.history",
        description="Show the recorded runs: a loop device's rates, relative to the raw disk and minimal replication.",
    )
    parser.add_argument("--last", type=int, default=20, help="how many runs")
    return parser.parse_args(argv)


def main() -> None:
    for line in read(HISTORY)[-parse_arguments().last :]:
        jobs = ", ".join(
            f"{job} {values['fuse']:,.0f}{_shares(line['ratios'].get(job, {}))}"
            for job, values in line["values"].items()
            if "fuse" in values
        )
        changed = "+" if line["changed"] else ""
        print(f"{line['time']}  {line['commit'][:9]}{changed}  {line['machine']['cores']} cores  {jobs}")


def _shares(ratios: Mapping[str, float]) -> str:
    kinds = (("fuse/raw", ""), ("fuse/bare", " of bare"), ("nbd/raw", " over NBD"), ("nbd/bare", " of bare over NBD"))
    found = [f"{100 * ratios[key]:.0f} %{of}" for key, of in kinds if key in ratios]
    return f" ({', '.join(found)})" if found else ""


if __name__ == "__main__":
    main()
