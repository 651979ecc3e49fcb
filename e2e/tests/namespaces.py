"""Run test workloads in a namespace that the test can delete."""

import json
from typing import Any

from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import Argument


class Namespace(KubeCluster):
    """The running test cluster, whose kubectl and Helm act on the namespace `name` by default."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name

    def command(self, program: str, *arguments: Argument) -> list[str]:
        return super().command(program, f"--namespace={self.name}", *arguments)

    def get(self, *arguments: Argument) -> Any:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def add(self, *documents: dict[str, Any]) -> None:
        """Apply objects that were built for the default namespace."""
        self.apply(*({**each, "metadata": {**each["metadata"], "namespace": self.name}} for each in documents))

    def run(self, pod: str, script: str) -> str:
        """Run a shell script in a pod once it is ready, and return the output."""
        self.kubectl("wait", f"pod/{pod}", "--for=condition=Ready", "--timeout=5m", timeout=330)
        return self.kubectl("exec", pod, "--", "sh", "-ec", script)

    def create(self) -> None:
        self.kubectl("create", "namespace", self.name)
        self.await_account()

    def await_account(self) -> None:
        """Wait until the namespace accepts pods."""
        self.wait("service account", lambda: self.get("serviceaccount", "default"))

    def delete(self) -> None:
        """Delete the namespace, and wait until its PersistentVolumes are gone too."""
        self.kubectl("delete", "namespace", self.name, "--ignore-not-found", "--timeout=10m", timeout=630)

        def has_volumes() -> bool:
            return any(
                each["spec"].get("claimRef", {}).get("namespace") == self.name for each in self.get("pv")["items"]
            )

        self.wait("volumes gone", lambda: not has_volumes(), 300, every=2)

    def delete_with_backups(self) -> None:
        """Delete the namespace, the VolumeSnapshotContents that it leaves, and the backups that they own."""
        self.delete()
        for content in self.get("volumesnapshotcontents")["items"]:
            if content["spec"]["volumeSnapshotRef"]["namespace"] == self.name:
                name = f"volumesnapshotcontent/{content['metadata']['name']}"
                if "volumeHandle" in content["spec"]["source"]:
                    self.kubectl("patch", name, "--type=merge", '--patch={"spec": {"deletionPolicy": "Delete"}}')
                self.kubectl("delete", name, "--ignore-not-found", "--timeout=110s")
