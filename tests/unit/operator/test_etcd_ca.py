"""Tests for etcd's dedicated CA."""

from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from curve_storage.mds.config import MdsConfig
from curve_storage.startup.config import load
from tests.support.kube_objects import secret_value

MEMBERS = [f"demo-etcd-{letter}" for letter in "abc"]
OTHERS = ["demo-admin-tls", "demo-chunkserver-tls", "demo-mds-tls"]


def trusts(one: Any, other: Any) -> bool:
    issuer = x509.load_pem_x509_certificate(secret_value(other, "tls.crt")).issuer
    return issuer in [each.subject for each in x509.load_pem_x509_certificates(secret_value(one, "ca.crt"))]


def let_in(world: Any) -> list[str]:
    etcd = world.objects["Secret", "demo-etcd-tls"]
    return [name for name in (*OTHERS, "demo-etcd-client-tls") if trusts(etcd, world.objects["Secret", name])]


def test_only_mds_and_snapshotclone_hold_a_client_certificate_that_etcd_trusts(world: Any) -> None:
    world.settle()
    assert let_in(world) == ["demo-etcd-client-tls"]
    holders = [name for (kind, name), item in world.objects.items() if "demo-etcd-client-tls" in str(item.get("spec"))]
    assert holders == ["demo-mds", "demo-snapshotclone"]
    del world.objects["Secret", "demo-ca"]
    for _ in range(3):
        world.step()
    assert not trusts(world.objects["Secret", "demo-admin-tls"], world.objects["Secret", "demo-etcd-tls"])


def test_mds_uses_separate_certificates_for_clients_and_etcd(world: Any, tmp_path: Path) -> None:
    world.settle()
    (tmp_path / "mds.yaml").write_text(world.objects["ConfigMap", "demo-mds"]["data"]["mds.yaml"])
    config = load(MdsConfig, tmp_path / "mds.yaml", {})
    assert config.require_role
    assert config.tls and config.tls.cert == Path("/etc/curve/tls/tls.crt")
    assert config.etcd.tls and config.etcd.tls.cert == Path("/etc/curve-etcd-tls/tls.crt")


@pytest.mark.parametrize("deleted", [("ca", "tls"), ("ca", "tls", "client-tls")])
def test_members_restart_together_only_when_no_trusted_ca_remains(world: Any, deleted: Any) -> None:
    def running() -> list[Any]:
        return [pod for pod in world.pods if pod["owner"] in MEMBERS]

    def started(day: int) -> None:
        for pod in running():
            pod["metadata"]["creationTimestamp"] = f"2026-01-0{day}T00:00:00Z"
            pod["status"]["containerStatuses"] = [{"state": {"running": {"startedAt": "2026-01-01T00:00:00Z"}}}]

    world.settle()
    started(1)
    for name in deleted:
        del world.objects["Secret", f"demo-etcd-{name}"]
    world.step()
    world.objects["Secret", "demo-etcd-ca"]["metadata"]["creationTimestamp"] = "2026-01-02T00:00:00Z"
    world.step()
    assert len(running()) == 3, "their certificates come first"
    world.step()
    assert len(running()) == (0 if len(deleted) == 3 else 3)
    world.run_all()
    started(3)
    world.step()
    assert len(running()) == 3


@pytest.mark.parametrize("deleted", [False, True])
def test_new_etcd_ca_signs_only_after_all_members_have_restarted_with_it(world: Any, deleted: bool) -> None:
    """While one member is down the others cannot restart, so they would reject certificates from the new CA."""

    def rounds(count: int, hours: int, down: str = "") -> None:
        for _ in range(count):
            world.later(hours=hours)
            world.step()
            for name in MEMBERS:
                world.run(name, ready=name != down)

    world.settle()
    objects = world.objects
    started = objects["Secret", "demo-etcd-tls"]
    leaves = [("Secret", "demo-etcd-tls"), ("Secret", "demo-etcd-client-tls")]
    world.run(MEMBERS[0], ready=False)
    world.later(days=2 if deleted else 3000)
    if deleted:
        del objects["Secret", "demo-etcd-ca"]
    rounds(5, 13, down=MEMBERS[0])
    assert all(trusts(started, objects[key]) for key in leaves)
    rounds(4, 0)
    assert not any(trusts(started, objects[key]) for key in leaves)


def test_certificate_renewal_restarts_no_etcd_member(world: Any) -> None:
    world.settle()
    del world.objects["Secret", "demo-etcd-ca"]
    for _ in range(6):
        world.step()
        world.run_all()
    before = [world.objects["StatefulSet", name]["spec"] for name in MEMBERS]
    del world.objects["Secret", "demo-etcd-tls"]
    world.step()
    assert [world.objects["StatefulSet", name]["spec"] for name in MEMBERS] == before


def test_expired_ca_is_replaced_although_no_member_is_ready(world: Any) -> None:
    """No member can become ready until it has a certificate from the new CA."""
    world.settle()
    world.later(days=3650, hours=1)
    for _ in range(4):
        world.step()
        for name in MEMBERS:
            world.run(name, ready=False)
            # A StatefulSet's new revision becomes current only after its pod is ready.
            world.objects["StatefulSet", name]["status"]["updateRevision"] = "newer"
        world.later(hours=9)
    certificate = x509.load_pem_x509_certificate(secret_value(world.objects["Secret", "demo-etcd-tls"], "tls.crt"))
    assert certificate.not_valid_after_utc > world.now
