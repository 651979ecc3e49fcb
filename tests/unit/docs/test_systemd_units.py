"""The example systemd units are valid, and stopping the volume host stops neither the keeper nor data processes."""

import configparser
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from pydantic import BaseModel

from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.client.config import ClientConfig
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.mds.config import MdsConfig
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.startup.config import load
from curve_storage.volumehost.config import VolumeHostConfig
from testkit.docs.documents import ROOT

DIRECTORY = ROOT / "examples" / "systemd"
UNITS = sorted(DIRECTORY.glob("*.service"))
INSTALLED = "/opt/curve/bin/"
PAGE = (ROOT / "docs" / "how-to" / "install-without-kubernetes.md").read_text()
DEPENDENCIES = ("Requires", "Requisite", "BindsTo", "PartOf", "Upholds", "Conflicts")
# Each gives the service a mount namespace of its own (systemd.exec).
NAMESPACING = (
    "PrivateTmp", "PrivateDevices", "PrivateMounts", "PrivateUsers", "ProtectSystem", "ProtectHome", "ProtectProc",
    "ProtectKernelTunables", "ProtectKernelModules", "ProtectKernelLogs", "ProtectControlGroups", "ReadWritePaths",
    "ReadOnlyPaths", "InaccessiblePaths", "BindPaths", "BindReadOnlyPaths", "TemporaryFileSystem", "MountFlags",
    "RootDirectory", "RootImage", "DynamicUser", "StateDirectory",
)  # fmt: skip


def unit(path: Path) -> configparser.ConfigParser:
    parser = configparser.ConfigParser(strict=True, interpolation=None, delimiters=("=",), comment_prefixes=("#",))
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read_string(path.read_text())
    return parser


def words(path: Path) -> list[str]:
    return shlex.split(unit(path)["Service"]["ExecStart"])


def test_every_block_storage_daemon_and_the_worker_have_a_unit() -> None:
    started = {words(path)[0].removeprefix(INSTALLED) for path in UNITS}
    assert started == {
        "curve-mds",
        "curve-chunkserver",
        "curve-keeper",
        "curve-volumehost",
        "curve-fs-worker",
        "curve-snapshotclone",
    }


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_unit_commands_and_options_exist(path: Path) -> None:
    program, *arguments = words(path)
    name = program.removeprefix(INSTALLED)
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    module, function = scripts[name].split(":")
    code = f"import sys; from {module} import {function}; sys.argv[0] = {name!r}; sys.exit({function}())"
    shown = subprocess.run([sys.executable, "-c", code, "--help"], capture_output=True, text=True, timeout=60)
    assert shown.returncode == 0 and shown.stdout.startswith(f"usage: {name}"), shown.stderr
    options = [argument for argument in arguments if argument.startswith("-")]
    assert options and not [option for option in options if not re.search(rf"(?<!\S){option}\b", shown.stdout)]


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_units_pass_systemd_analyze_verify(path: Path, tmp_path: Path) -> None:
    analyze = shutil.which("systemd-analyze")
    assert analyze, "systemd-analyze is not installed: run `make tools-packaged`"
    for other in UNITS:  # Point the units at stub programs, which systemd requires to exist.
        text = other.read_text().replace(INSTALLED, f"{tmp_path}/bin/")
        (tmp_path / other.name).write_text(text)
    (tmp_path / "bin").mkdir()
    for other in UNITS:
        program = tmp_path / "bin" / words(other)[0].removeprefix(INSTALLED)
        program.write_text("#!/bin/sh\n")
        program.chmod(0o755)

    def verify(file: Path) -> str:
        done = subprocess.run(
            [analyze, "verify", "--recursive-errors=no", file], capture_output=True, text=True, timeout=60
        )
        return "".join(line for line in done.stderr.splitlines() if file.stem.rstrip("@") in line)

    assert verify(tmp_path / path.name) == ""
    wrong = tmp_path / f"wrong-{path.name}"
    wrong.write_text(path.read_text().replace("[Service]", "[Service]\nKillMode=host\nNoSuchOption=1"))
    assert "kill mode" in verify(wrong) and "NoSuchOption" in verify(wrong)


def test_stopping_the_volume_host_leaves_keeper_and_data_processes_running() -> None:
    host = unit(DIRECTORY / "curve-volumehost.service")
    keeper = unit(DIRECTORY / "curve-keeper.service")
    service = host["Service"]
    assert service["KillMode"] == "process", "else systemd ends the processes that serve the volumes"
    assert service["OOMPolicy"] == "continue", "else one of them being killed stops all"
    assert "ExecStop" not in service and "ExecStopPost" not in service
    for parser in (host, keeper):
        named = [key for key in parser["Unit"] if key in DEPENDENCIES]
        assert not named, "the one would be stopped or restarted with the other"
    assert "curve-keeper.service" in host["Unit"]["Wants"] and "curve-keeper.service" in host["Unit"]["After"]


def test_chunkservers_share_a_directory_for_node_sockets_that_outlasts_each_of_them() -> None:
    service = unit(DIRECTORY / "curve-chunkserver@.service")["Service"]
    config = load(ChunkServerConfig, DIRECTORY / "chunkserver-disk0.yaml", {})
    assert Path("/run", service["RuntimeDirectory"]) == config.socket_directory
    assert service["RuntimeDirectoryPreserve"] == "yes", "else stopping one disk removes the sockets of the others"


@pytest.mark.parametrize("name", ["curve-keeper", "curve-volumehost"])
def test_node_units_run_as_root_in_the_host_mount_namespace(name: str) -> None:
    service = unit(DIRECTORY / f"{name}.service")["Service"]
    assert "User" not in service, "mounting needs root"
    assert not [key for key in service if key in NAMESPACING]


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_units_restart_except_after_a_configuration_error(path: Path) -> None:
    from curve_storage.mds.main import EXIT_CONFIG as mds
    from curve_storage.replica_server.entrypoint import EXIT_CONFIG as chunkserver

    service = unit(path)["Service"]
    assert service["Restart"] == "always" and unit(path)["Unit"]["StartLimitIntervalSec"] == "0"
    expected = {
        "curve-mds.service": str(mds),
        "curve-chunkserver@.service": str(chunkserver),
        "curve-fs-worker.service": str(os.EX_CONFIG),
        "curve-snapshotclone.service": str(os.EX_CONFIG),
    }
    assert service.get("RestartPreventExitStatus") == expected.get(path.name)


@pytest.mark.parametrize(
    ("name", "model"),
    [
        ("mds.yaml", MdsConfig), ("chunkserver-disk0.yaml", ChunkServerConfig),
        ("client.yaml", ClientConfig), ("volumehost.yaml", VolumeHostConfig), ("fs-worker.yaml", WorkerConfig),
        ("snapshotclone.yaml", SnapshotCloneConfig),
    ],
)  # fmt: skip
def test_configuration_files_are_valid(name: str, model: type[BaseModel]) -> None:
    load(model, DIRECTORY / name, {})
    assert "install -m 0644 examples/systemd/*.yaml /etc/curve/" in PAGE


def test_guide_lists_every_unit_and_paths_match_the_configuration() -> None:
    for path in UNITS:
        assert f"`{path.name}`" in PAGE and "examples/systemd/*.service /etc/systemd/system/" in PAGE
    keeper = words(DIRECTORY / "curve-keeper.service")[-1]
    host = load(VolumeHostConfig, DIRECTORY / "volumehost.yaml", {})
    assert Path(keeper) == host.keeper
    chunkserver = unit(DIRECTORY / "curve-chunkserver@.service")
    disk = chunkserver["Service"]["ReadWritePaths"].replace("%i", "disk0")
    assert load(ChunkServerConfig, DIRECTORY / "chunkserver-disk0.yaml", {}).data == Path(disk)
    assert chunkserver["Unit"]["RequiresMountsFor"].replace("%i", "disk0") == disk
