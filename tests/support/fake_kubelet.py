"""A fake kubelet that runs the operator's pods as local processes, without containers.

Paths inside a pod are mapped to test directories, and each pod gets its own address in 127.0.0.0/8.
"""

import asyncio
import base64
import os
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import aiohttp

from curve_kube.client import KubeClient
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.model.observed import component_of, ready_since
from curve_storage.errors import NotFound
from curve_storage.playground.layout import DAEMON_MODULES
from tests.support.etcd_cluster import find_etcd
from tests.support.kube_objects import KINDS_BY_NAME, list_manifests

WORKER_PROGRAM = """
import asyncio, pathlib, socket, sys, uvloop
from curve_storage.fs.worker.main import main
directory, resolve = pathlib.Path(sys.argv.pop(1)), socket.getaddrinfo
def resolve_service(host, *more, **named):
    return resolve((directory / host).read_text() if str(host).endswith(".svc") else host, *more, **named)
socket.getaddrinfo, uvloop.run = resolve_service, asyncio.run  # uvloop would bypass the substitute.
main()
"""
"""A script that runs the maintenance worker, and resolves the name of a Service by reading the file of that name."""


class FakeKubelet:
    """Runs the pods of one namespace. Call `sync` periodically, and `close` at the end."""

    def __init__(self, kube: KubeClient, namespace: str, directory: Path) -> None:
        self.directory = directory
        self._kube = kube
        self._namespace = namespace
        self._network = f"127.{random.randrange(100, 250)}.{random.randrange(250)}"
        self._addresses: dict[str, str] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._serving: list[str] = []
        self.dead: set[str] = set()
        """The StatefulSets whose node or disk is simulated as lost."""
        self.updates_all_pods = False
        """Whether the files of every running pod are updated, and not only those of the MDS and snapshotclone."""
        self.stale: set[str] = set()
        """The pods that `updates_all_pods` leaves out."""

    def address(self, pod: str) -> str:
        return self._addresses.setdefault(pod, f"{self._network}.{len(self._addresses) + 1}")

    def service_address(self, service: str) -> str:
        """Return the address of a ready pod of the named Deployment, or else of the named StatefulSet's first pod."""
        return self.address(next((name for name in self._serving if name.rsplit("-", 2)[0] == service), f"{service}-0"))

    async def sync(self) -> None:
        """Start and stop processes to match the pods, and update the pods' readiness."""
        selector = f"{names.LABEL_MANAGED_BY}={names.FIELD_MANAGER}"
        pods = {pod["metadata"]["uid"]: pod for pod in await list_manifests(self._kube, Pod, self._namespace, selector)}
        for uid in self._processes.keys() - pods.keys():
            self._end(uid)
        self._serving = [pod["metadata"]["name"] for pod in pods.values() if ready_since(from_manifest(Pod, pod))]
        for uid, pod in pods.items():
            name = pod["metadata"]["name"]
            if component_of(from_manifest(Pod, pod)) == names.OBJECT_SERVER:
                service = names.store_name(pod["metadata"]["labels"][names.LABEL_INSTANCE])
                (self.directory / f"{service}.{self._namespace}.svc").write_text(self.service_address(service))
            # The pod may have been deleted, or its Secrets and ConfigMaps may not exist yet.
            with suppress(NotFound):
                if self.updates_all_pods and uid in self._processes and name not in self.stale:
                    await self._project(pod)
                if component_of(from_manifest(Pod, pod)) == "etcd":
                    await self._member(pod)
                    continue
                if name.removesuffix("-0") in self.dead:
                    if uid in self._processes:
                        self._end(uid)
                        await self._update_status(pod, ready=False)
                    continue
                if uid not in self._processes:
                    self._processes[uid] = await self._start(pod)
                elif component_of(from_manifest(Pod, pod)) in ("mds", "snapshotclone"):
                    await self._project(pod)
                assert self._processes[uid].poll() is None, (self.directory / f"{name}.log").read_text()[-3000:]
                if ready_since(from_manifest(Pod, pod)) is None and await self._ready(pod):
                    await self._update_status(pod, ready=True)
                    self._serving.append(name)

    def wipe_etcd_member(self, member: str) -> None:
        """Stop an etcd member and delete its data, as if its node had been reinstalled."""
        for uid, process in list(self._processes.items()):
            if f"--name={member}" in str(process.args).replace("'", " ").split():
                self._end(uid)
        shutil.rmtree(self.directory / f"{member}-0-data")

    async def _member(self, pod: Mapping[str, Any]) -> None:
        """Sync an etcd pod. Unlike other daemons it may exit, and is then restarted by the next sync."""
        uid = pod["metadata"]["uid"]
        name = pod["metadata"]["name"]
        process = self._processes.get(uid)
        dead = name.removesuffix("-0") in self.dead
        if process is None and not dead:
            self._processes[uid] = await self._start_etcd(pod)
            await self._update_status(pod, ready=False, state={"running": {}})
        elif process is not None and (dead or process.poll() is not None):
            self._end(uid)
            log = (self.directory / f"{name}.log").read_text()[-2048:]
            await self._update_status(pod, ready=False, state={"terminated": {"exitCode": 1, "message": log}})
        elif not dead and (ready := await self._ready(pod)) != bool(ready_since(from_manifest(Pod, pod))):
            await self._update_status(pod, ready=ready)

    async def _update_status(self, pod: Mapping[str, Any], *, ready: bool, state: Any = None) -> None:
        name = pod["metadata"]["name"]
        stamp = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": stamp}
        status = {"phase": "Running", "podIP": self.address(name), "conditions": [condition]}
        if state is not None:
            status["containerStatuses"] = [{"name": pod["spec"]["containers"][0]["name"], "state": state}]
        await self._kube.patch(Pod, name, self._namespace, {"status": status}, subresource="status")

    def close(self) -> None:
        for uid in list(self._processes):
            self._end(uid)

    def _end(self, uid: str) -> None:
        process = self._processes.pop(uid)
        process.kill()
        process.wait()

    def _local(self, pod: Mapping[str, Any], text: str) -> str:
        name = pod["metadata"]["name"]
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
        data = self.directory / volumes.get("data", {}).get("persistentVolumeClaim", {}).get(
            "claimName", f"{name}-data"
        )
        data.mkdir(exist_ok=True)
        text = re.sub(r"(?m)^data: /data", f"data: {data}", text).replace("/var/lib/etcd", str(data))
        return text.replace("/etc/curve", str(self.directory / name)).replace("0.0.0.0", self.address(name))

    async def _data(self, kind: str, name: str) -> dict[str, str]:
        found = await self._kube.get_manifest(KINDS_BY_NAME[kind], name, self._namespace)
        if found is None:
            raise NotFound("not there yet", where=name)
        return {
            key: base64.b64decode(text).decode() if kind == "Secret" else text for key, text in found["data"].items()
        }

    async def _project(self, pod: Mapping[str, Any]) -> None:
        """Write the current contents of a pod's Secrets and ConfigMaps to its directory."""
        mounts = {each["name"]: each["mountPath"] for each in pod["spec"]["containers"][0]["volumeMounts"]}
        for volume in pod["spec"]["volumes"]:
            whole = [{"secret": {"name": volume["secret"]["secretName"]}}] if "secret" in volume else []
            for source in volume.get("projected", {}).get("sources", whole):
                ((kind, wanted),) = source.items()
                found = await self._data(kind[0].upper() + kind[1:], wanted["name"])
                for item in wanted.get("items") or [{"key": key, "path": key} for key in found]:
                    path = Path(self._local(pod, mounts[volume["name"]]), item["path"])
                    text = found[item["key"]]
                    text = text if kind == "secret" else self._local(pod, text)
                    if not path.exists() or path.read_text() != text:
                        path.parent.mkdir(parents=True, exist_ok=True)
                        path.with_name("new").write_text(text)
                        path.with_name("new").replace(path)

    async def _start(self, pod: Mapping[str, Any]) -> subprocess.Popen[bytes]:
        name, (container,) = pod["metadata"]["name"], pod["spec"]["containers"]
        own = {"CURVE_ADVERTISE": f"{self.address(name)}:{container['ports'][0]['containerPort']}", "CURVE_NAME": name}
        environment = {each["name"]: own[each["name"]] for each in container.get("env", ()) if each["name"] in own}
        program, *arguments = container["command"]
        if component_of(from_manifest(Pod, pod)) == names.FS_WORKER:
            return await self._run(
                pod, [sys.executable, "-c", WORKER_PROGRAM, str(self.directory)], arguments, environment
            )
        module = DAEMON_MODULES[program.removeprefix("curve-")]
        return await self._run(pod, [sys.executable, "-m", module], arguments, environment)

    async def _start_etcd(self, pod: Mapping[str, Any]) -> subprocess.Popen[bytes]:
        (container,) = pod["spec"]["containers"]
        arguments = container["command"][1:]
        for each in container["env"]:
            source = each["valueFrom"]["configMapKeyRef"]
            value = (await self._data("ConfigMap", source["name"])).get(source["key"])
            if value is None:
                raise NotFound("no such key", where=source["key"])
            arguments = [argument.replace(f"$({each['name']})", value) for argument in arguments]
        return await self._run(pod, [find_etcd(), "--unsafe-no-fsync"], arguments, {})

    async def _run(
        self, pod: Mapping[str, Any], program: list[str], arguments: list[str], environment: dict[str, str]
    ) -> subprocess.Popen[bytes]:
        await self._project(pod)
        command = [*program, *(self._local(pod, each) for each in arguments)]
        with (self.directory / f"{pod['metadata']['name']}.log").open("ab") as log:
            return await asyncio.to_thread(
                subprocess.Popen, command, env={**os.environ, **environment}, stdout=log, stderr=log
            )

    async def _ready(self, pod: Mapping[str, Any]) -> bool:
        probe = pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]
        url = f"http://{self.address(pod['metadata']['name'])}:{probe['port']}{probe['path']}"
        try:
            async with aiohttp.request("GET", url, timeout=aiohttp.ClientTimeout(total=5)) as answer:
                return answer.status == 200
        except aiohttp.ClientError, TimeoutError:
            return False
