"""Watches on Secrets that an intruder opens with the identity of a node, and keeps open after the node is isolated."""

import base64
import json
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

_OPEN_TIMEOUT_SECONDS = 120


def private_keys(secrets: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Return where each private key and token key in these Secret manifests is, by the key's text."""
    found = {}
    for secret in secrets:
        for file, value in (secret.get("data") or {}).items():
            place = f"{secret['metadata']['name']}/{file}"
            if file.endswith(".key"):
                found[value] = place
            elif file == "keyring.json":
                found |= dict.fromkeys(json.loads(base64.b64decode(value))["keys"].values(), place)
    return found


@dataclass(frozen=True)
class SecretWatches:
    """Open watches. Each is a kubectl process that writes its events to a file."""

    processes: Mapping[Path, subprocess.Popen[bytes]]

    def find_leaked(self, secrets: Iterable[Mapping[str, Any]]) -> list[str]:
        """Return where these Secrets have a key that the watches have received."""
        for file, process in self.processes.items():
            assert process.poll() is None, f"the watch on {file.name} has ended, so it proves nothing"
        # The text after the last newline is an incomplete event.
        lines = (line for file in self.processes for line in file.read_text().split("\n")[:-1])
        received = private_keys(json.loads(line)["object"] for line in lines)
        return sorted({place for key, place in private_keys(secrets).items() if key in received})


@contextmanager
def watch_as_node(
    kubectl: Sequence[str], *, node: str, namespace: str, secrets: Iterable[str], directory: Path
) -> Iterator[SecretWatches]:
    """Watch Secrets with no more rights than the node's kubelet has. `kubectl` is an administrator's command."""
    as_node = [*kubectl, f"--as=system:node:{node}", "--as-group=system:nodes"]
    deadline = time.monotonic() + _OPEN_TIMEOUT_SECONDS
    directory.mkdir(parents=True, exist_ok=True)
    processes = {}
    with ExitStack() as stack:
        for name in secrets:
            query = f"watch=1&resourceVersion=0&fieldSelector=metadata.name%3D{name}&timeoutSeconds=31536000"
            command = [*as_node, "get", "--raw", f"/api/v1/namespaces/{namespace}/secrets?{query}"]
            file = directory / name
            with file.open("wb") as output:
                process = stack.enter_context(subprocess.Popen(command, stdout=output))
            stack.callback(process.kill)
            while "\n" not in file.read_text():
                assert process.poll() is None, f"node {node} cannot watch Secret {name}"
                assert time.monotonic() < deadline, f"the watch on Secret {name} has sent nothing"
                time.sleep(0.1)
            processes[file] = process
        yield SecretWatches(processes)
