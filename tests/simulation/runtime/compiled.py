"""Compile the simulator's event loop, network and files to C extensions, to run many seeds faster.

`run_seeds.py --compiled` builds them in build/sim and imports them from there. Run as a program, this module only
builds them. Compilation does not change the outcome of a seed.
"""

import os
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / "build" / "sim"
MODULES = ("cluster/checker", "runtime/file", "runtime/loop", "runtime/network", "runtime/rpc")


def build() -> None:
    """Compile the modules unless the build is up to date. Raises CalledProcessError if mypyc fails."""
    sources = [f"tests/simulation/{module}.py" for module in MODULES]
    ready = TARGET / "ready"
    wanted = b"".join((ROOT / name).read_bytes() for name in sources)
    if ready.exists() and ready.read_bytes() == wanted:
        return
    print("compiling the simulated machines (about a minute)", flush=True)
    shutil.rmtree(TARGET, ignore_errors=True)
    for name in sources:
        (TARGET / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / name, TARGET / name)
        for package in Path(name).parents[:-1]:
            (TARGET / package / "__init__.py").touch()
    command = [sys.executable, "-m", "mypyc", "--config-file=", "--ignore-missing-imports", "--no-site-packages"]
    environment = {**os.environ, "MYPYC_OPT_LEVEL": "2", "MYPYC_DEBUG_LEVEL": "0", "PYTHONPATH": ""}
    subprocess.run([*command, *sources], cwd=TARGET, env=environment, check=True)
    ready.write_bytes(wanted)


def use() -> None:
    """Make later imports use the compiled simulator and the product built by `make compiled`."""
    build()
    sys.path[:0] = [str(TARGET), str(ROOT / "build" / "compiled")]
    for package in {f"tests/simulation/{module}".rpartition("/")[0] for module in MODULES}:
        import_module(package.replace("/", ".")).__path__.insert(0, str(TARGET / package))


if __name__ == "__main__":
    build()
