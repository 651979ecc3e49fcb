"""Test the installed programs while the packages of the extra `server` cannot be imported."""

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from curve_kubectl import main as plugin
from curve_storage.startup.programs import server_packages
from testkit.docs.documents import ROOT

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
SCRIPTS = PYPROJECT["project"]["scripts"]
REMEDY = "pip install '.[server]'"

# One process runs all command lines, because importing the commands takes most of the time.
RUN = """
import contextlib, io, json, pkgutil, sys
blocked, scripts, lines = json.loads(sys.argv[1])
sys.modules.update(dict.fromkeys(blocked))
results = []
for line in lines:
    sys.argv, output = line.split(), io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        try:
            pkgutil.resolve_name(scripts[sys.argv[0]])()
        except SystemExit as stop:
            results.append((stop.code, output.getvalue()))
print(json.dumps(results))
"""
KUBECONFIG = {
    "current-context": "c",
    "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
    "clusters": [{"name": "c", "cluster": {"server": "http://127.0.0.1:1"}}],
    "users": [{"name": "u", "user": {"token": "own"}}],
}
METADATA = {"name": "dashboard", "namespace": "a", "labels": {"app.kubernetes.io/instance": "curve"}}
SERVICES = {"items": [{"metadata": METADATA, "status": {"phase": "Running"}}]}
"""The answer to every request, which also serves as the list of the dashboard's pods."""
PROXY = f"""
import http.server, socketserver, sys
class Services(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(b'HTTP/1.0 200 OK\\r\\n\\r\\n{json.dumps(SERVICES)}')
server = socketserver.UnixStreamServer(sys.argv[-2].removeprefix("--unix-socket="), Services)
print("Starting to serve", flush=True)
server.serve_forever()
"""
# Only the context `up` has an API server.
KUBECTL = f"""#!/bin/sh
case "$*" in
  *"config view"*json) echo '{json.dumps(KUBECONFIG)}' ;;
  --context=up*/version) ;;
  --context=up*proxy*) exec {sys.executable} proxy.py "$@" ;;
  *port-forward*) echo "Forwarding from 127.0.0.1:1" ;;
  *) echo "Unable to connect to the server" >&2; exit 1 ;;
esac
"""


def run(directory: Path, *lines: str) -> list[tuple[int, str]]:
    """Return the exit status and the output of each command line. Programs in `directory` come first on PATH."""
    command = [sys.executable, "-c", RUN, json.dumps([server_packages(), SCRIPTS, lines])]
    environment = {**os.environ, "PATH": f"{directory}:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)
    assert len(results) == len(lines)
    return [(status, output) for status, output in results]


def test_server_packages_are_those_of_the_extra_and_of_the_import_contract() -> None:
    extra = [re.split(r"[^\w]", line)[0] for line in PYPROJECT["project"]["optional-dependencies"]["server"]]
    contracts = PYPROJECT["tool"]["importlinter"]["contracts"]
    (contract,) = (each for each in contracts if each.get("source_modules") == ["curve_kubectl"])
    assert sorted(server_packages()) == sorted(extra) == sorted(contract["forbidden_modules"])


@pytest.mark.medium
def test_plugin_commands_run_until_they_find_the_cluster_unreachable(tmp_path: Path) -> None:
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "proxy.py").write_text(PROXY)
    (tmp_path / "kubectl").chmod(0o755)
    arguments = {"explain": "pvc/data", "impact": "node/n0", "dashboard": "--own-token --context=up"}
    arguments["migrate"] = "pvc/data --to-class fast"
    names = [str(command.name) for command in plugin.app.registered_commands]
    lines = [f"kubectl-curve -n a --curve-namespace a {name} {arguments.get(name, '')}" for name in names]
    for name, (status, output) in zip(names, run(tmp_path, *lines), strict=True):
        assert status == 4 and ("#token=own" if name == "dashboard" else "Unable to connect") in output, name


@pytest.mark.medium
def test_curve_runs_client_commands_and_explains_the_others(tmp_path: Path) -> None:
    version, *others = run(tmp_path, "curve --version", "curve playground up --dir play", "curve fs fsck data")
    assert version[0] == 0
    assert [(status, REMEDY in output) for status, output in others] == [(1, True)] * 2, others
    assert not (tmp_path / "play").exists()


def test_daemons_name_the_missing_package_and_the_remedy(tmp_path: Path) -> None:
    daemons = sorted(set(SCRIPTS) - {"curve", "kubectl-curve"})
    for name, (status, output) in zip(daemons, run(tmp_path, *daemons), strict=True):
        assert status == os.EX_CONFIG
        assert output.startswith(f"{name}: ") and "aetcd is not installed" in output and REMEDY in output
