"""Test `kubectl curve restore` for a block PVC and a shared PVC, with Helm, the real sidecars and real daemons."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_kube.claim_record import RECORD_ANNOTATION, REPLACED_ANNOTATION
from curve_kubectl import main, options, restore, restore_steps
from curve_kubectl.client import Kubectl
from curve_storage.errors import FailedPrecondition, Unavailable
from testkit.docs.documents import section_blocks
from testkit.installation.install import FILES_CLASS, NAMESPACE
from testkit.installation.workload import claim, late_binding_class, pod, volume_snapshot
from tests.integration.csi.installation import LocalInstallation, installed
from tests.support.control_plane import program
from tests.support.helm_release import ClaimRelease

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

NAMES = ("data", "uploads")
EXAMPLE = Path(__file__).parents[3] / "examples/existing-volume.yaml"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalInstallation]:
    directories = map(tmp_path_factory.mktemp, ("site", "bucket"))
    with installed(*directories, shared=True, recover=True) as made:
        fields = {"volumeBindingMode": "Immediate", "allowVolumeExpansion": True}
        made.plane.apply(late_binding_class("with-trash", {"onDelete": "trash"}, **fields))
        yield made


class Shop:
    """A Helm release with both kinds of PVCs, whose sizes are not those of their volumes."""

    def __init__(self, site: LocalInstallation, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._site = site
        self._capsys = capsys
        block = claim("data", "500Mi", storage_class="with-trash")["spec"]
        shared = claim("uploads", "100M", mode="ReadWriteMany", storage_class=FILES_CLASS)["spec"]
        self.release = ClaimRelease(site.plane, directory, "shop", data=block, uploads=shared)
        self.messages = ""

    def write(self, text: str) -> None:
        self._site.write("shop/data", text)
        with self._site.file_in("shop/uploads").open("w") as file:
            file.write(text)

    def read(self) -> set[str]:
        return {self._site.read("shop/data"), self._site.file_in("shop/uploads").read_text()}

    def list_volumes(self) -> list[Any]:
        return [self._site.get("pv", self._site.volume_of(f"shop/{name}")) for name in NAMES]

    def take_snapshots(self, prefix: str, shared_class: str, block_class: str) -> None:
        for name, snapshot_class in zip(NAMES, (block_class, shared_class), strict=True):
            spec = {"volumeSnapshotClassName": snapshot_class} if snapshot_class else {}
            snapshot = volume_snapshot(f"{prefix}-{name}", name, **spec)
            self._site.plane.apply(snapshot | {"metadata": snapshot["metadata"] | {"namespace": "shop"}})
        ready = "--for=jsonpath={.status.readyToUse}=true"
        self._site.kubectl("wait", "volumesnapshots", "--all", "-n", "shop", ready, "--timeout=80s")

    def run(self, line: str) -> dict[str, str]:
        """Run a command line, and return the kind of each PVC's source and its result."""
        kubeconfig = f"--kubeconfig={self._site.plane.kubeconfig}"
        words = [*line.removeprefix("kubectl curve").split(), kubeconfig, f"--curve-namespace={NAMESPACE}", "-ojson"]
        invocation = options.parse([*words, "--timeout=120"])
        self._capsys.readouterr()
        try:
            with suppress(FailedPrecondition):
                main.app(invocation.arguments, obj=invocation.kubectl, standalone_mode=False)
        finally:
            invocation.kubectl.stop_proxy()
        output, self.messages = self._capsys.readouterr()
        rows = json.loads(output)
        return {row["name"]: f"{row['source'].partition('/')[0]} {row.get('result', '')}".strip() for row in rows}

    def follow(self, guide: str, section: str, *arguments: str) -> dict[str, str]:
        """Run the last `restore` command in a section of a guide."""
        lines = [line.strip() for block in section_blocks(guide, section) for line in block.text.splitlines()]
        return self.run(" ".join([[line for line in lines if "curve restore" in line][-1], *arguments]))


def both(result: str) -> dict[str, str]:
    return dict.fromkeys(NAMES, result)


def test_each_claim_returns_from_its_newest_source_and_stays_with_helm(
    site: LocalInstallation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", str(program("kubectl").parent), prepend=":")
    monkeypatch.setattr(Kubectl, "in_controller", lambda *_: site.curve)
    monkeypatch.setattr(restore, "POLL_SECONDS", 0.3)
    shop = Shop(site, tmp_path, capsys)
    shop.release.install()
    shop.write("backed up")
    shop.take_snapshots("backup", "curve-fs-backup", "curve-backup")
    shop.write("latest")
    original = shop.list_volumes()
    site.until("it is recorded", lambda: all(RECORD_ANNOTATION in json.dumps(each) for each in shop.list_volumes()))

    # The command is interrupted twice: with the volumes in the trash, and before it has created the PVCs.
    site.kubectl("delete", "namespace", "shop")
    with monkeypatch.context() as patch:
        patch.setattr(Kubectl, "in_controller", lambda *_: interrupt_recovery(site))
        assert shop.run("restore -n shop") == both("trash failed") and "may still be in the trash" in shop.messages
    with monkeypatch.context() as patch:
        patch.setattr(restore_steps, "create_claim", lose_connection)
        assert shop.run("restore -n shop") == both("trash failed")
    assert shop.follow("restore-backups", "Restore a namespace") == both("trash restored"), shop.messages
    assert shop.read() == {"latest"}
    for before, after in zip(original, shop.list_volumes(), strict=True):
        del before["spec"]["claimRef"], after["spec"]["claimRef"]
        assert before["spec"] == after["spec"]
    assert shop.run("restore -n shop --replace") == both("trash restored") and "already" in shop.messages
    shop.release.assert_manages_its_claims("800Mi")

    shop.take_snapshots("snapshot", "", "")
    shop.write("mistake")
    assert shop.run("restore -n shop") == both("snapshot exists")
    user = pod("user", "data", "true")
    site.plane.apply(
        user | {"metadata": {"name": "user", "namespace": "shop"}, "spec": user["spec"] | {"nodeName": "n"}}
    )
    assert shop.run("restore -n shop data --replace") == {"data": "snapshot failed"} and "pods use" in shop.messages
    site.kubectl("delete", "pod/user", "-n", "shop", "--force")
    assert shop.follow("restore-backups", "Replace a PVC", "uploads") == both("snapshot restored"), shop.messages
    assert shop.read() == {"latest"}
    assert shop.run("restore -n shop --replace") == both("snapshot restored") and shop.read() == {"latest"}

    names = " ".join(NAMES)
    assert shop.run(f"restore -n shop {names} --replace --from backup") == both("backup restored"), shop.messages
    assert shop.read() == {"backed up"}
    shop.release.assert_manages_its_claims("900Mi")

    back = " ".join(f"--from retained/{each['metadata']['name']}" for each in original)
    assert shop.run(f"restore -n shop --replace {back}") == both("retained restored"), shop.messages
    assert shop.read() == {"mistake"}
    for volume in shop.list_volumes():
        assert volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        assert REPLACED_ANNOTATION not in volume["metadata"]["annotations"]

    shop.release.uninstall()
    site.kubectl("wait", "pvc", *NAMES, "-n", "shop", "--for=delete")
    assert shop.follow("recover-deleted-data", "Recover a PVC") == {"data": "trash restored"}, shop.messages
    assert site.read("shop/data") == "mistake"


def test_volumes_without_persistent_volumes_are_reported_and_can_be_bound(
    site: LocalInstallation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", str(program("kubectl").parent), prepend=":")
    monkeypatch.setattr(Kubectl, "in_controller", lambda *_: site.curve)
    site.kubectl("delete", "namespace", "shop", "--ignore-not-found")
    shop = Shop(site, tmp_path, capsys)
    shop.release.install()
    shop.write("backed up")
    shop.take_snapshots("older", "curve-fs-backup", "curve-backup")
    shop.write("latest")
    lost = shop.list_volumes()
    names = [each["metadata"]["name"] for each in lost]
    site.kubectl("patch", "pv", *names, "--patch", '{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}')
    site.kubectl("delete", "namespace", "shop")
    site.kubectl("delete", "pv", *names)
    assert shop.run("restore -n shop") == both("retained failed"), shop.messages

    for name, former in zip(NAMES, lost, strict=True):
        (values,) = re.findall(
            rf"shop/{name}: its newest .* volume (\S+), .*Handle: (\S+), storage: (\w+)", shop.messages
        )
        volume = yaml.safe_load(EXAMPLE.read_text())
        spec = volume["spec"]
        volume["metadata"]["name"], spec["csi"]["volumeHandle"], spec["capacity"]["storage"] = values
        spec["claimRef"]["name"], spec["csi"]["driver"] = name, former["spec"]["csi"]["driver"]
        spec |= {key: former["spec"][key] for key in ("storageClassName", "accessModes", "volumeMode")}
        site.plane.apply(volume)
    shop.release.install()
    assert shop.read() == {"latest"}


def lose_connection(*_: object, **__: object) -> None:
    raise Unavailable("the connection was lost")


def interrupt_recovery(site: LocalInstallation) -> Any:
    return lambda *words: lose_connection() if {"recover", "restore"} & set(words) else site.curve(*words)
