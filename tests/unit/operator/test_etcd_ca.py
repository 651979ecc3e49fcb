"""Tests for etcd's dedicated CA and for migrating to it from the shared cluster CA."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from curve_operator import names
from curve_operator.kube.secrets import data
from curve_storage.config import load
from curve_storage.mds.config import MdsConfig

MEMBERS = [f"demo-etcd-{letter}" for letter in "abc"]
OTHERS = ["demo-admin-tls", "demo-chunkserver-tls", "demo-mds-tls"]


def trusts(one: Any, other: Any) -> bool:
    issuer = x509.load_pem_x509_certificate(data(other, "tls.crt")).issuer
    return issuer in [each.subject for each in x509.load_pem_x509_certificates(data(one, "ca.crt"))]


def let_in(world: Any) -> list[str]:
    etcd = world.objects["Secret", "demo-etcd-tls"]
    return [name for name in (*OTHERS, "demo-etcd-client-tls") if trusts(etcd, world.objects["Secret", name])]


def test_only_mds_holds_a_client_certificate_that_etcd_trusts(world: Any) -> None:
    world.settle()
    assert let_in(world) == ["demo-etcd-client-tls"]
    holders = [name for (kind, name), item in world.objects.items() if "demo-etcd-client-tls" in str(item.get("spec"))]
    assert holders == ["demo-mds"]
    del world.objects["Secret", "demo-ca"]
    for _ in range(3):
        world.step()
    assert not trusts(world.objects["Secret", "demo-admin-tls"], world.objects["Secret", "demo-etcd-tls"])


def test_mds_uses_separate_certificates_for_clients_and_etcd(world: Any, tmp_path: Path) -> None:
    world.settle()
    (tmp_path / "mds.yaml").write_text(world.objects["ConfigMap", "demo-mds"]["data"]["mds.yaml"])
    (container,) = world.objects["StatefulSet", "demo-mds"]["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each["value"] for each in container["env"] if "TLS" in each["name"]}
    config = load(MdsConfig, tmp_path / "mds.yaml", variables)
    assert config.tls and config.tls.cert == Path("/etc/curve/tls/tls.crt")
    assert config.etcd.tls and config.etcd.tls.cert == Path("/etc/curve-etcd-tls/tls.crt")


@pytest.mark.parametrize(("slow", "again"), [("", False), ("demo-etcd-b", False), ("demo-mds", False), ("", True)])
def test_migration_to_etcd_ca_preserves_mutual_trust(world: Any, slow: str, again: bool) -> None:
    """A member keeps the CAs that it started with, and a new certificate takes two minutes to reach a pod.

    With `again`, an older operator has managed the cluster since a previous migration.
    """
    world.settle()
    world.mds = replace(world.mds, level=2)
    objects = world.objects
    if again:
        for name in MEMBERS:
            objects["StatefulSet", name]["metadata"]["annotations"][names.ANNOTATION_TEMPLATE] = "older"
    else:
        del objects["Secret", "demo-etcd-ca"], objects["Secret", "demo-etcd-client-tls"]
    objects["Secret", "demo-etcd-tls"] = objects["Secret", "demo-mds-tls"]
    objects["StatefulSet", "demo-mds"]["spec"]["template"]["spec"]["volumes"].pop()
    objects["StatefulSet", "demo-mds"]["metadata"]["annotations"][names.ANNOTATION_TEMPLATE] = "older"
    started = dict.fromkeys(MEMBERS, objects["Secret", "demo-etcd-tls"])
    mounted = "demo-mds-tls"
    shown: list[tuple[Any, Any]] = []
    for minute in range(35):
        world.later(minutes=1)
        world.step()
        for name in (*MEMBERS, "demo-mds"):
            item = objects["StatefulSet", name]
            changed = item["status"]["observedGeneration"] != item["metadata"]["generation"]
            if changed and (name != slow or minute > 15):
                world.run(name)
                if name in MEMBERS:
                    started[name] = objects["Secret", "demo-etcd-tls"]
                else:
                    mounted = "demo-etcd-client-tls"
                    shown = [(member, objects["Secret", mounted]) for member, _ in shown]
        shown.append((objects["Secret", "demo-etcd-tls"], objects["Secret", mounted]))
        for member, mds in shown[-3:]:
            assert all(trusts(each, member) and trusts(each, mds) for each in started.values()), minute
            assert all(trusts(mds, other) for other, _ in shown[-3:]), minute
    assert let_in(world) == ["demo-etcd-client-tls"]
    assert not any(trusts(each, objects["Secret", "demo-admin-tls"]) for each in started.values())
    assert world.step().actions == [] and not world.status().waiting_for


@pytest.mark.parametrize("deleted", [False, True])
def test_etcd_ca_migration_waits_for_feature_level(world: Any, deleted: bool) -> None:
    """With `deleted`, the cluster CA is deleted and distrusted in the meantime, as after a compromise."""

    def hours(count: int) -> None:
        for _ in range(count):
            world.later(hours=1)
            world.step()
            for name in (*MEMBERS, "demo-mds"):
                world.run(name)

    world.settle()
    objects, world.mds = world.objects, replace(world.mds, level=1)
    del objects["Secret", "demo-etcd-ca"], objects["Secret", "demo-etcd-client-tls"]
    objects["Secret", "demo-etcd-tls"] = objects["Secret", "demo-mds-tls"]
    hours(7)
    assert trusts(objects["Secret", "demo-mds-tls"], objects["Secret", "demo-etcd-tls"])
    assert not world.status().waiting_for and "feature-level raise" in world.status().notes[-1]
    stolen = objects["Secret", "demo-admin-tls"]
    if deleted:
        # Advance by a day, because `trusts` compares CA names, which contain the creation date.
        world.later(days=1)
        del objects["Secret", "demo-ca"]
        hours(30)
        del objects["Secret", "demo-ca"]["data"]["retired.crt"]
    world.mds = replace(world.mds, level=2)
    hours(8)
    assert let_in(world) == ["demo-etcd-client-tls"] and not world.status().notes
    assert not trusts(objects["Secret", "demo-etcd-tls"], stolen)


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
    certificate = x509.load_pem_x509_certificate(data(world.objects["Secret", "demo-etcd-tls"], "tls.crt"))
    assert certificate.not_valid_after_utc > world.now


def test_cluster_ca_rotation_waits_for_etcd_members_that_use_it(world: Any) -> None:
    def rounds(count: int, hours: int, down: str = "") -> None:
        for _ in range(count):
            world.later(hours=hours)
            world.step()
            for name in (*MEMBERS, "demo-mds"):
                world.run(name, ready=name != down)

    world.settle()
    objects, world.mds = world.objects, replace(world.mds, level=1)
    del objects["Secret", "demo-etcd-ca"], objects["Secret", "demo-etcd-client-tls"]
    objects["Secret", "demo-etcd-tls"] = objects["Secret", "demo-mds-tls"]
    rounds(7, 7)
    started = objects["Secret", "demo-etcd-tls"]
    leaves = [("Secret", "demo-etcd-tls"), ("Secret", "demo-etcd-client-tls")]
    world.run(MEMBERS[0], ready=False)
    del objects["Secret", "demo-ca"]
    rounds(5, 13, down=MEMBERS[0])
    assert all(trusts(started, objects[key]) for key in leaves)
    rounds(4, 0)
    assert not any(trusts(started, objects[key]) for key in leaves)


@pytest.mark.parametrize("back", [False, True])
def test_revoked_cluster_ca_is_also_distrusted_by_etcd(world: Any, back: bool) -> None:
    """With `back`, the CA is revoked under an older operator that ignores etcd's new Secrets, and a member dies."""

    def rounds(count: int, hours: int, down: str = "") -> None:
        for _ in range(count):
            world.later(hours=hours)
            world.step()
            for name in (*MEMBERS, "demo-mds"):
                world.run(name, ready=name != down)

    world.settle()
    objects, world.mds = world.objects, replace(world.mds, level=1)
    del objects["Secret", "demo-etcd-ca"], objects["Secret", "demo-etcd-client-tls"]
    objects["Secret", "demo-etcd-tls"] = objects["Secret", "demo-mds-tls"]
    rounds(7, 7)
    stolen = objects["Secret", "demo-admin-tls"]
    left = {key: objects[key] for key in (("Secret", "demo-etcd-ca"), ("Secret", "demo-etcd-client-tls"))}
    del objects["Secret", "demo-ca"]
    rounds(8, 5)
    del objects["Secret", "demo-ca"]["data"]["retired.crt"]
    if back:
        rounds(1, 0)
        objects.update(left)
        objects["Secret", "demo-etcd-tls"] = objects["Secret", "demo-mds-tls"]
        for name in MEMBERS:
            objects["StatefulSet", name]["metadata"]["annotations"][names.ANNOTATION_TEMPLATE] = "older"
            objects["StatefulSet", name]["spec"]["template"]["metadata"].pop("annotations")
        world.run(MEMBERS[0], ready=False)
    started = objects["Secret", "demo-etcd-tls"]
    rounds(3, 1, down=MEMBERS[0] if back else "")
    assert trusts(started, objects["Secret", "demo-etcd-client-tls"])
    assert not trusts(objects["Secret", "demo-etcd-tls"], stolen)
    assert trusts(objects["Secret", "demo-etcd-tls"], objects["Secret", "demo-mds-tls"]), "the way back is open"
