"""Event loops, network and files of simulated clusters as C extensions, for runs of many seeds: the same lives, sooner.

`run_seeds.py --compiled` makes them in build/sim, and takes them from there; run as a program, this only makes them.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TARGET = ROOT / "build" / "sim"
MODULES = ("cluster_checker", "cluster_file", "cluster_loop", "cluster_network", "cluster_rpc")


def build() -> None:
    """Unless it is there, made from the present sources. Raises CalledProcessError."""
    sources = [f"{module}.py" for module in MODULES]
    ready, wanted = TARGET / "ready", b"".join((HERE / name).read_bytes() for name in sources)
    if ready.exists() and ready.read_bytes() == wanted:
        return
    print("compiling the simulated machines (about a minute)", flush=True)
    shutil.rmtree(TARGET, ignore_errors=True)
    TARGET.mkdir(parents=True)
    for name in sources:
        shutil.copyfile(HERE / name, TARGET / name)
    command = [sys.executable, "-m", "mypyc", "--config-file=", "--ignore-missing-imports", "--no-site-packages"]
    environment = {**os.environ, "MYPYC_OPT_LEVEL": "2", "MYPYC_DEBUG_LEVEL": "0", "PYTHONPATH": ""}
    subprocess.run([*command, *sources], cwd=TARGET, env=environment, check=True)
    ready.write_bytes(wanted)


def use() -> None:
    """From now on these, and the product that `make compiled` has made, are imported."""
    build()
    sys.path[:0] = [str(TARGET), str(ROOT / "build" / "compiled")]


if __name__ == "__main__":
    build()
