"""Run the containers of database pods in Linux namespaces, with this machine's programs instead of an image."""

import base64
import ctypes
import json
import os
import pwd
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from testkit.databases import postgresql
from tests.support.control_plane import ControlPlane

GATEWAY = "192.0.2.1"
_CLONE_NEWNET = 0x40000000
_START = """
hostname "$name"
ip link set lo up
ip link add eth0 address "02:00:00:00:00:${address##*.}" type veth peer name "$link" netns "/proc/self/fd/$network"
nsenter --net="/proc/self/fd/$network" ip link set "$link" master pods up
ip address add "$address/24" dev eth0
ip link set eth0 up
mount -t tmpfs -o mode=755 root root
cd root
mkdir -p etc usr dev proc run data opt/patroni
mkdir -m 1777 tmp run/mysqld
mount --bind ../files/etc etc
cp /etc/passwd /etc/group etc
mkdir -p etc/ssl
cp /etc/ssl/openssl.cnf etc/ssl
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
mount --bind -o ro /usr usr
mount --bind -o ro "$patroni" opt/patroni
mount --bind /dev dev
mount -t tmpfs shm dev/shm
mount -t proc proc proc
mount --rbind "$volume" data
exec chroot . setpriv --reuid=postgres --regid=postgres --clear-groups --pdeathsig=KILL "$@"
"""


@contextmanager
def private_network() -> Iterator[None]:
    """Move this thread and its new processes into a network that has a bridge for pods, and no route out.

    Loopback would not do, because Kubernetes refuses such addresses in Endpoints, and all pods use the same ports.
    """
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as original:
        assert libc.unshare(_CLONE_NEWNET) == 0
        try:
            for command in (
                "link set lo up",
                "link add pods address 02:00:00:00:00:01 up type bridge",
                f"address add {GATEWAY}/24 dev pods",
            ):
                subprocess.run(["ip", *command.split()], check=True)
            yield
        finally:
            assert libc.setns(original.fileno(), _CLONE_NEWNET) == 0


class LocalPod:
    """Runs the first container of a pod with its variables, files and service account. `volume` is its /data."""

    def __init__(
        self, plane: ControlPlane, name: str, address: str, volume: Path, directory: Path, hosts: str = ""
    ) -> None:
        self._hosts = hosts
        self.name = name
        self.address = address
        self.volume = volume
        self._plane = plane
        self._directory = directory
        self.process: subprocess.Popen[bytes] | None = None
        (directory / "root").mkdir(parents=True)
        (directory / "log").touch()

    def start(self) -> None:
        patroni = Path(os.environ.get("CURVE_CACHE") or Path.home() / ".cache" / "curve") / "patroni"
        if not patroni.exists():
            pytest.fail("Patroni is not installed: run `make tools`", pytrace=False)
        spec = self._get("pod", self.name)["spec"]
        container = spec["containers"][0]
        self.update_files()
        os.chown(self.volume, pwd.getpwnam("postgres").pw_uid, -1)
        with open("/proc/thread-self/ns/net") as network, (self._directory / "log").open("ab") as log:
            environment = {each["name"]: self._resolve(each) for each in container["env"]} | {
                "PATH": f"/opt/patroni/bin:{Path(postgresql.program('initdb')).parent}:/usr/bin:/usr/sbin",
                "KUBECONFIG": "/etc/kubeconfig",
                "PYTHONWARNINGS": "ignore:Unverified HTTPS request",
                "name": self.name,
                "link": f"pod{os.urandom(4).hex()}",
                "network": str(network.fileno()),
                "address": self.address,
                "patroni": str(patroni),
                "volume": str(self.volume),
            }
            isolate = ["unshare", "--net", "--mount", "--ipc", "--uts", "--pid", "--kill-child"]
            self.process = subprocess.Popen(
                [*isolate, "sh", "-ec", _START, "sh", *container["command"]],
                cwd=self._directory, env=environment, stdout=log, stderr=log, pass_fds=[network.fileno()], umask=0o022,
            )  # fmt: skip

    def kill(self) -> None:
        """Kill the container, and wait until all of its processes have ended."""
        if self.process is not None and self.process.poll() is None:
            for child in self._children():
                os.kill(int(child), signal.SIGKILL)
            self.process.wait(60)

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the container, without checking its exit status."""
        assert self.process is not None and self.process.poll() is None, f"{self.name} has exited"
        enter = ["nsenter", f"--target={self._children()[0]}", "--mount", "--net", "--root", "--wd"]
        return subprocess.run([*enter, *command], capture_output=True, text=True, timeout=60)

    def served_certificate(self, protocol: str, port: int) -> str:
        """Return a description of a new TLS connection, which includes the server's certificate."""
        command = ["openssl", "s_client", "-starttls", protocol, "-connect", f"{self.address}:{port}"]
        return subprocess.run(command, input="", capture_output=True, text=True, timeout=60).stdout

    def _children(self) -> list[str]:
        return Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()

    def log(self) -> str:
        return (self._directory / "log").read_text()

    def secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(value).decode() for key, value in self._get("secret", name)["data"].items()}

    def _get(self, kind: str, name: str) -> Any:
        return json.loads(self._plane.kubectl("get", kind, name, "--output=json").stdout)

    def _resolve(self, variable: dict[str, Any]) -> str:
        match variable.get("valueFrom"):
            case {"secretKeyRef": reference}:
                return self.secret(reference["name"])[reference["key"]]
            case {"fieldRef": reference}:
                return {"metadata.name": self.name, "status.podIP": self.address}[reference["fieldPath"]]
        return variable.get("value", "")

    def update_files(self) -> None:
        """Write the current contents of the ConfigMaps and Secrets, as the kubelet does periodically."""
        spec = self._get("pod", self.name)["spec"]
        config = yaml.safe_load(self._plane.kubeconfig.read_text())
        server = config["clusters"][0]["cluster"]["server"].replace("127.0.0.1", GATEWAY)
        config["clusters"][0]["cluster"] = {"server": server, "insecure-skip-tls-verify": True}
        # Patroni looks for a context of this name.
        config["contexts"][0]["name"] = "kind-kind"
        token = self._plane.kubectl("create", "token", spec.get("serviceAccountName", "default")).stdout.strip()
        config["users"][0]["user"] = {"token": token}
        contents = {"/etc": {"kubeconfig": json.dumps(config), "hosts": f"127.0.0.1 localhost\n{self._hosts}"}}
        paths = {each["name"]: each["mountPath"] for each in spec["containers"][0]["volumeMounts"]}
        for volume in spec["volumes"]:
            if "configMap" in volume:
                contents[paths[volume["name"]]] = self._get("configmap", volume["configMap"]["name"])["data"]
            elif "secret" in volume:
                contents[paths[volume["name"]]] = self.secret(volume["secret"]["secretName"])
        for path, files in contents.items():
            (directory := self._directory / f"files{path}").mkdir(parents=True, exist_ok=True)
            for name, text in files.items():
                (directory / name).write_text(text)
                os.chown(directory / name, 0, pwd.getpwnam("postgres").pw_gid)
                (directory / name).chmod(0o440)
