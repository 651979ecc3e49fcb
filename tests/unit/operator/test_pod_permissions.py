"""Tests for the host privileges of pods. An integration test checks that all other pods need none."""

from typing import Any

import pytest

from curve_storage.startup.config import SOCKET_DIRECTORY
from tests.support.chart_objects import only, rendered
from tests.support.operator_pods import pod_of, role_of, workloads

DIRECTORY = {"storage": {"nodeSelector": {}, "directories": [{"path": "/d0"}]}, "metaserver": {}}
FILES = {"DAC_OVERRIDE", "FOWNER"}


def rights(items: list[dict[str, Any]]) -> dict[str, set[str]]:
    """Map each role to the extra privileges of its pods."""
    found: dict[str, set[str]] = {}
    for pod in (pod_of(item) for item in items if "template" in item.get("spec", {})):
        spec = pod["spec"]
        has = found.setdefault(role_of(pod), set())
        has |= {key for key in ("hostPID", "hostIPC", "hostNetwork") if spec.get(key)}
        has |= {"token"} if spec.get("automountServiceAccountToken", True) else set()
        has |= {
            "/dev" if one["hostPath"]["path"] == "/dev" else "folder" for one in spec["volumes"] if "hostPath" in one
        }
        for container in (*spec.get("initContainers", ()), *spec["containers"]):
            context = {**spec.get("securityContext", {}), **container["securityContext"]}
            # The user of Curve's image is not root, so a pod that needs root must ask for it.
            assert context.get("runAsNonRoot") or context.get("runAsUser") == 0 or container["name"] == "etcd"
            if context.get("privileged"):
                has.add("privileged")
                continue
            assert context["capabilities"]["drop"] == ["ALL"] and context["allowPrivilegeEscalation"] is False
            assert context["readOnlyRootFilesystem"] and context["seccompProfile"] == {"type": "RuntimeDefault"}
            has |= {*context["capabilities"].get("add", ()), *([] if context.get("runAsNonRoot") else ["root"])}
    return found


def test_no_daemon_is_privileged_when_storage_uses_directories() -> None:
    assert rights(workloads({**DIRECTORY, "dashboard": {"enabled": True}}, "storage")) == {
        "dashboard": {"token"},
        "etcd": {"root", "folder"},
        **{role: {"root", "folder", *FILES} for role in ("chunkserver", "metaserver", "wipe")},
        **{role: set() for role in ("mds", "objectserver", "fs-worker", "snapshotclone", "image-check")},
    }


@pytest.mark.medium
def test_only_pods_that_mount_file_systems_are_privileged() -> None:
    spec = {"storage": {"nodeSelector": {}, "devices": [{"name": "vdc"}]}, "etcd": {"volumeClaim": {}}}
    assert rights([*workloads(spec, "storage"), *rendered("curve", "storage", None, only("csi"))]) == {
        "chunkserver": {"privileged", "/dev", "folder"},
        "wipe": {"privileged", "/dev", "folder"},
        **{role: set() for role in ("etcd", "mds", "objectserver", "snapshotclone", "image-check")},
        "controller": {"token"},
        "snapshot-controller": {"token"},
        "node": {"privileged", "/dev", "folder", "token"},
        "volumehost": {"privileged", "/dev", "folder", "hostPID"},
        "keeper": {"root", "folder"},
    }


@pytest.mark.medium
def test_servers_and_the_volume_host_share_the_directory_of_node_sockets() -> None:
    items = workloads(DIRECTORY, "storage")
    cluster = items[0]["metadata"]["labels"]["app.kubernetes.io/instance"]
    items += rendered("curve", "storage", {"cluster": {"name": cluster}}, only("csi"))
    found = {}
    for pod in (pod_of(item) for item in items if "template" in item.get("spec", {})):
        volumes = {each["name"]: each for each in pod["spec"]["volumes"]}
        for mount in pod["spec"]["containers"][0].get("volumeMounts", ()):
            if mount["mountPath"] == str(SOCKET_DIRECTORY):
                found[role_of(pod)] = volumes[mount["name"]]["hostPath"]["path"]
    assert found == dict.fromkeys(("chunkserver", "metaserver", "volumehost"), f"/run/curve/storage/{cluster}")
