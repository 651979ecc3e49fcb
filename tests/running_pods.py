"""A kubelet without containers: the operator's pods as real processes on loopback, with the files that it gave them.

Paths of a pod lead into folders of the test, and each pod has an address of its own in 127.0.0.0/8."""

from __future__ import annotations

import asyncio
import base64
import os
import random
import re
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import aiohttp

from curve_operator import names
from curve_operator.kube import Kube
from curve_operator.observed import ready_since
from curve_storage.errors import NotFound


class RunningPods:
    """Of one namespace. Call `sync` as often as a kubelet would look, and `close` at the end."""

    def __init__(self, kube: Kube, namespace: str, folder: Path) -> None:
        self.folder = folder
        self._kube = kube
        self._namespace = namespace
        self._network = f"127.{random.randrange(100, 250)}.{random.randrange(250)}"
        self._addresses: dict[str, str] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def address(self, pod: str) -> str:
        return self._addresses.setdefault(pod, f"{self._network}.{len(self._addresses) + 1}")

    async def sync(self) -> None:
        selector = f"{names.LABEL_MANAGED_BY}={names.FIELD_MANAGER}"
        pods = {pod["metadata"]["uid"]: pod for pod in await self._kube.list("v1", "Pod", self._namespace, selector)}
        for uid in self._processes.keys() - pods.keys():
            self._end(uid)
        for uid, pod in pods.items():
            name = pod["metadata"]["name"]
            with suppress(NotFound):  # it was deleted meanwhile, or its files are not there yet
                if uid not in self._processes:
                    self._processes[uid] = await self._start(pod)
                assert self._processes[uid].poll() is None, (self.folder / f"{name}.log").read_text()[-3000:]
                if ready_since(pod) is None and await self._ready(pod):
                    stamp = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
                    ready = {"type": "Ready", "status": "True", "lastTransitionTime": stamp}
                    status = {"phase": "Running", "podIP": self.address(name), "conditions": [ready]}
                    await self._kube.patch("v1", "Pod", name, self._namespace, {"status": status}, subresource="status")

    def close(self) -> None:
        for uid in list(self._processes):
            self._end(uid)

    def _end(self, uid: str) -> None:
        process = self._processes.pop(uid)
        process.kill()
        process.wait()

    async def _start(self, pod: Mapping[str, Any]) -> subprocess.Popen[bytes]:
        name, (container,) = pod["metadata"]["name"], pod["spec"]["containers"]
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
        config, data = self.folder / name, self.folder / f"{name}-data"
        if claim := volumes.get("data", {}).get("persistentVolumeClaim"):
            data = self.folder / claim["claimName"]
        data.mkdir(exist_ok=True)

        def local(text: str) -> str:
            text = re.sub(r"(?m)^data: /data", f"data: {data}", text)
            return text.replace("/etc/curve", str(config)).replace("0.0.0.0", self.address(name))

        for source in volumes["config"]["projected"]["sources"]:
            ((kind, wanted),) = source.items()
            found = await self._kube.get("v1", kind[0].upper() + kind[1:], wanted["name"], self._namespace)
            if found is None:
                raise NotFound("not there yet", where=wanted["name"])
            for item in wanted["items"]:
                value = found["data"][item["key"]]
                (config / item["path"]).parent.mkdir(parents=True, exist_ok=True)
                (config / item["path"]).write_text(
                    base64.b64decode(value).decode() if kind == "secret" else local(value)
                )
        own = {"CURVE_ADVERTISE": f"{self.address(name)}:{container['ports'][0]['containerPort']}", "CURVE_NAME": name}
        environment = {each["name"]: own[each["name"]] for each in container.get("env", ()) if each["name"] in own}
        program, *arguments = container["command"]
        command = [sys.executable, "-m", f"curve_storage.{program.removeprefix('curve-')}.main", *map(local, arguments)]
        with (self.folder / f"{name}.log").open("ab") as log:
            return await asyncio.to_thread(
                subprocess.Popen, command, env={**os.environ, **environment}, stdout=log, stderr=log
            )

    async def _ready(self, pod: Mapping[str, Any]) -> bool:
        probe = pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]
        url = f"http://{self.address(pod['metadata']['name'])}:{probe['port']}{probe['path']}"
        try:
            async with aiohttp.request("GET", url, timeout=aiohttp.ClientTimeout(total=5)) as answer:
                return answer.status == 200
        except (aiohttp.ClientError, TimeoutError):
            return False
