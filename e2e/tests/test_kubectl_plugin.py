"""Run every command of `kubectl curve` against a real installation, following its how-to guide."""

import base64
import hashlib
import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.docs.guides import Guides
from testkit.installation.install import NAMESPACE, Installation
from testkit.installation.kubectl_plugin import Plugin, read_archive
from testkit.installation.workload import Workload, claim, late_binding_class, pod
from testkit.testcluster.cluster import KubeCluster

pytestmark = [pytest.mark.box, pytest.mark.timeout(900), pytest.mark.slow]
CLASS = "plugin-test"
WRITER = "while sleep 0.1; do dd if=/dev/urandom of=/data/file bs=4k count=1 conv=notrunc,fsync status=none; done"
TOLERATE_WARNINGS = {
    f"kubectl curve {each}": f'warned() {{ "$@" || [ $? -ge 9 ]; }}; warned kubectl curve {each}'
    for each in ("doctor", "explain")
}
"""Replacements that let a guide continue after a finding that is not critical, such as a slow disk."""


@pytest.fixture
def plugin(box: KubeCluster, installation: Installation) -> Iterator[Plugin]:
    box.wait("CurveCluster healthy", installation.healthy, 300)
    Workload(box).remove_all()
    box.apply(late_binding_class(CLASS))
    yield Plugin(box.paths.bin / "kubectl", box.kubeconfig)
    Workload(box).remove_all()
    box.kubectl("delete", "storageclass", CLASS)


def test_every_command_works_on_a_running_cluster(plugin: Plugin, box: KubeCluster, tmp_path: Path) -> None:
    box.apply(claim("data", storage_class=CLASS), pod("writer", "data", WRITER))
    box.wait("writer ready", lambda: Workload(box).ready("writer"), 180)
    node = box.get("pod", "writer", "-n", "default")["spec"]["nodeName"]
    guides = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)

    check_preflight(plugin, node)
    check_diagnosis(guides, node)
    check_forwarding(plugin, guides, node, tmp_path)
    check_bundle(box, guides, node, tmp_path)
    result = plugin.data("bench", "--class", CLASS, "--seconds=0.2", "--mebibytes=4")
    assert len(result["jobs"]) == 7 and result["disk_sync_seconds"]
    temporary = "--selector=app.kubernetes.io/name in (curve-bench, curve-preflight)"
    box.wait("temporary pods gone", lambda: not box.get("pods", "-A", temporary)["items"], 120)


def check_preflight(plugin: Plugin, node: str) -> None:
    report = plugin.data("preflight", f"--selector=kubernetes.io/hostname={node}")
    passed = {each["name"] for each in report["checks"] if each["result"] == "passed"}
    assert {"fuse device", "loop device", "mount propagation", "resource limits"} <= passed
    assert report["values"]["csi"]["kubeletDir"] in ("/var/lib/kubelet", "/var/lib/k0s/kubelet")


def check_diagnosis(guides: Guides, node: str) -> None:
    replace = {f"curve {each}": f"curve {each} --seconds=2 -o json" for each in ("status", "doctor", "top", "explain")}
    output = guides.follow(
        "kubectl-plugin", "Diagnose the cluster", {**TOLERATE_WARNINGS, **replace, "worker-1": f"{node} -o json"}
    )
    summary, findings, top, (explanation,), impact = map(json.loads, re.split(r"\n(?=[\[{])", output))
    assert summary["status"]["leader"] and summary["conditions"] and summary["unknown"].keys() <= {"backups"}
    assert not [each for each in findings if each["severity"] == "critical"]
    assert "default/data" in top
    assert explanation["load"] and not {"broken", "unknown"} & {link["state"] for link in explanation["chain"]}
    assert "default/data" in impact["attached"] and not impact["stopped"]


def check_forwarding(plugin: Plugin, guides: Guides, node: str, directory: Path) -> None:
    assert "/csi/pvc-" in guides.follow("kubectl-plugin", "Run other commands", {"worker-1": node})
    backup = (directory / "metadata.db").read_bytes()
    assert hashlib.sha256(backup[:-32]).digest() == backup[-32:]
    assert "from_stdin" in plugin.error(
        "volume", "list", "--config=/dev/stdin", stdin=b"{mds: [a:1], from_stdin: 1}", status=2
    )
    assert "/absent" in plugin.error("volume", "show", "/absent", status=3)


def check_bundle(box: KubeCluster, guides: Guides, node: str, directory: Path) -> None:
    guides.follow(
        "kubectl-plugin", "Save a support bundle", {"support-bundle": "support-bundle --seconds=1", **TOLERATE_WARNINGS}
    )
    files = read_archive(directory / "curve-support.tar.gz")
    assert files[f"kernel/{node}.log"] and any(text for name, text in files.items() if name.endswith("/mds.log"))
    assert not [each["error"] for each in json.loads(files["states.json"])[0]["scrapes"] if each["error"]]
    everything = "".join(files.values())
    for secret in box.get("secrets", "-n", NAMESPACE)["items"]:
        for key, encoded in secret.get("data", {}).items():
            pieces = re.findall(r"[\w+/]{40}", f"{encoded[:40]} {base64.b64decode(encoded)[:400].decode('latin-1')}")
            assert not any(piece in everything for piece in pieces), (secret["metadata"]["name"], key)
