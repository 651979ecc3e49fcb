"""The plugin's `Kubectl`, extended so that a test can read objects of any kind as plain JSON."""

import json
from typing import Any

from curve_kubectl import processes
from curve_kubectl.client import Kubectl


class JsonKubectl(Kubectl):
    """Reads with `kubectl get`, and so independently of the client under test."""

    def run(self, verb: str, *arguments: str, stdin: str = "", timeout: float = 60.0) -> str:
        """Return the output of any kubectl command, which the plugin itself has no way to run. Raises CurveError."""
        return processes._run([*self.options, f"--namespace={self.namespace}"], [verb, *arguments], stdin, timeout)

    def objects(self, *arguments: str) -> list[dict[str, Any]]:
        """Return the objects that `kubectl get` finds."""
        found = json.loads(self.run("get", *arguments, "--output=json"))
        return list(found.get("items", [found]))

    def find(self, kind: str, name: str) -> dict[str, Any] | None:
        """Return one object, or None if it does not exist."""
        text = self.run("get", kind, name, "--ignore-not-found", "--output=json")
        return json.loads(text) if text.strip() else None
