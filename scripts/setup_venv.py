"""Create or update the Python environment `.venv` from requirements.lock. `make setup` runs this script.

The packages are installed with uv, which is several times faster than pip. pip installs uv, and takes over if uv fails.
The file `.venv/ready` is written last, so an environment without it is incomplete and is created again.

The script uses only the standard library and runs on Python 3.8, so that it can explain what a machine is missing.
"""

from __future__ import annotations

import argparse
import ast
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from scripts import debian_python

VERSION = (3, 14)
"""The Python of Curve's image and of `.python-version`. rocksdict has no wheels for 3.15 yet."""
# The distribution's Python comes first, because other builds may be less optimized.
CANDIDATES = ("/usr/bin/python3", "python3", "python3.14")
LOCK_FILE = "requirements.lock"

_PROBE = """
import importlib.util, json, os, sys, sysconfig
headers = os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h"))
ensurepip = bool(importlib.util.find_spec("ensurepip"))
print(json.dumps([sys.version_info[:2], ensurepip, headers, hasattr(os, "RWF_DSYNC")]))
"""
_UV_VARIABLES = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "proxy": "ALL_PROXY",
    "timeout": "UV_HTTP_TIMEOUT",
    "default-timeout": "UV_HTTP_TIMEOUT",
}
"""The environment variable of uv that corresponds to each setting of pip."""


class SetupError(Exception):
    """The environment cannot be created. The message names the cause and the remedy."""


class Interpreter(NamedTuple):
    """An installed Python. `has_io_flags` says whether `os.pwritev` takes flags, as it does in Curve's image."""

    path: str
    version: tuple[int, int]
    has_ensurepip: bool
    has_headers: bool
    has_io_flags: bool

    @property
    def release(self) -> str:
        return f"{self.version[0]}.{self.version[1]}"


def find_interpreters(names: Sequence[str], venv: Path) -> list[Interpreter]:
    """Return the programs in `names` that exist and run, ignoring those in `venv`."""
    search = os.pathsep.join(each for each in os.get_exec_path() if Path(each).resolve() != venv / "bin")
    found = []
    for path in filter(None, (shutil.which(name, path=search) for name in names)):
        done = subprocess.run([path, "-I", "-c", _PROBE], capture_output=True, text=True)
        if done.returncode == 0:
            version, has_ensurepip, has_headers, has_io_flags = json.loads(done.stdout)
            found.append(Interpreter(path, (version[0], version[1]), has_ensurepip, has_headers, has_io_flags))
    return found


def choose_interpreter(found: Sequence[Interpreter]) -> Interpreter:
    """Return the Python that is most like that of the image, preferring one with the headers for `make compiled`.

    If there is no other, a newer release is returned. Raises SetupError.
    """
    recent = [each for each in found if each.version >= VERSION]
    if not recent:
        others = ", ".join(f"{each.path} is {each.release}" for each in found) or "no Python was found"
        raise SetupError(
            f"Curve needs Python 3.14, but {others}. "
            "Install it, and if it is not in PATH, run `make setup PYTHON=/path/to/python`."
        )
    usable = [each for each in recent if each.has_ensurepip]
    if not usable:
        raise SetupError(
            f"{recent[0].path} cannot create virtual environments, because its module ensurepip is missing. "
            f"On Debian and Ubuntu, run `sudo apt-get install python{recent[0].release}-venv` (or python3-venv), "
            "and try again."
        )
    return min(usable, key=lambda each: (each.version, not each.has_headers, not each.has_io_flags))


def add_python_of_image(found: list[Interpreter], venv: Path, cache: Path) -> list[Interpreter]:
    """Return `found`, plus Debian 14's Python if this is a Debian machine that has no Python like it."""
    host = debian_python.host_suite()
    if host is None or any(each.version == VERSION and each.has_io_flags for each in found):
        return found
    try:
        return [*found, *find_interpreters([str(debian_python.ensure(cache, host))], venv)]
    except debian_python.UnpackError as error:
        print(f"setup: warning: cannot provide the Python of Curve's image, so an installed one is used: {error}")
        return found


def is_complete(venv: Path) -> bool:
    """Return whether an earlier run finished, and the environment has a working pip and a recent Python."""
    python = venv / "bin" / "python"
    if not (venv / "ready").exists() or not python.exists():
        return False
    check = f"import pip, sys; sys.exit(sys.version_info < {VERSION})"
    return subprocess.run([python, "-I", "-c", check], capture_output=True).returncode == 0


def locked_requirement(lock: str, name: str) -> str:
    """Return the entry of one package in the text of a lock file, with its hashes."""
    found = re.search(rf"^{name}==(.*\\\n)*.*\n", lock, re.MULTILINE)
    if found is None:
        raise SetupError(f"{LOCK_FILE} does not list {name}. Restore the file from Git.")
    return found.group()


def uv_environment(pip_config: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Return `environ` plus the variables that make uv use pip's index, proxy and certificates.

    `pip_config` is the output of `pip config list`. Variables that are already set are kept, except that pip's
    certificate file replaces the general SSL_CERT_FILE, as it does for pip.
    """
    settings = {}
    # This is the order of precedence in pip, lowest first.
    for section in ("global", "install", ":env:"):
        for key, value in re.findall(rf"^{section}\.([\w-]+)=(.*)$", pip_config, re.MULTILINE):
            settings[key] = ast.literal_eval(value)
    # Like pip, look in all indexes and trust the system's certificates. The hashes decide which files are accepted.
    added = {"UV_INDEX_STRATEGY": "unsafe-best-match", "UV_SYSTEM_CERTS": "1"}
    # pip ignores a directory that does not exist, but uv fails.
    links = settings.get("find-links", "").split()
    settings["find-links"] = " ".join(link for link in links if "://" in link or os.path.exists(link))
    for key, value in settings.items():
        if key in _UV_VARIABLES and value.strip():
            separator = "," if key == "find-links" else " "
            added[_UV_VARIABLES[key]] = value if key.endswith("cert") else separator.join(value.split())
    if settings.get("no-index", "").lower() in ("1", "true", "yes", "on"):
        added["UV_OFFLINE"] = "1"
    return {**added, **environ, **{name: added[name] for name in ("SSL_CERT_FILE",) if name in added}}


def _run(action: str, command: Sequence[str | Path]) -> None:
    if subprocess.run(command).returncode:
        raise SetupError(f"cannot {action}. Correct the error above, and run the command again.")


def create(venv: Path, python: str | None, cache: Path) -> None:
    """Create an empty environment with pip, replacing whatever is in `venv`. Raises SetupError."""
    found = find_interpreters([python] if python else CANDIDATES, venv)
    chosen = choose_interpreter(found if python else add_python_of_image(found, venv, cache))
    if chosen.version > VERSION:
        print(f"setup: warning: Curve is not tested with Python {chosen.release}; use 3.14 if this fails")
    action = "replacing the incomplete .venv" if venv.exists() else "creating .venv"
    print(f"setup: {action} with Python {chosen.release} ({chosen.path})", flush=True)
    _run("create the virtual environment", [chosen.path, "-m", "venv", "--clear", venv])


def install(venv: Path) -> None:
    """Install the locked packages, and Curve itself in editable mode. Raises SetupError."""
    python = venv / "bin" / "python"
    pip: list[str | Path] = [python, "-m", "pip", "--disable-pip-version-check"]
    print(f"setup: installing the packages of {LOCK_FILE}", flush=True)
    bootstrap = venv / "uv-requirement.txt"
    bootstrap.write_text(locked_requirement(Path(LOCK_FILE).read_text(), "uv"))
    _run("install uv with pip", [*pip, "install", "--quiet", "--require-hashes", "-r", bootstrap])
    pip_config = subprocess.run([*pip, "config", "list"], capture_output=True, text=True).stdout
    environment = uv_environment(pip_config, os.environ)
    for arguments in (["--require-hashes", "-r", LOCK_FILE], ["--no-deps", "--no-build-isolation", "-e", "."]):
        uv: list[str | Path] = [venv / "bin" / "uv", "pip", "install", "--quiet", "--python", python]
        if subprocess.run([*uv, *arguments], env=environment).returncode:
            print("setup: uv failed; trying again with pip, which takes about a minute", flush=True)
            _run("install the Python packages", [*pip, "install", "--quiet", *arguments])


def main() -> None:
    parser = argparse.ArgumentParser(description="Create or update .venv in the current directory.")
    parser.add_argument("--python", help="the Python for a new environment; default: that of Curve's image")
    parser.add_argument("--cache", type=Path, required=True, help="the directory for a downloaded Python")
    given = parser.parse_args()
    venv = Path(".venv").resolve()
    started = time.monotonic()
    try:
        if not is_complete(venv):
            create(venv, given.python, given.cache.absolute())
        (venv / "ready").unlink(missing_ok=True)
        install(venv)
    except SetupError as error:
        sys.exit(f"setup: error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    (venv / "ready").touch()
    print(f"setup: done in {time.monotonic() - started:.0f} s")


if __name__ == "__main__":
    main()
