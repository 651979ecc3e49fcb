"""Tests for the replacement of credentials after a leak, and for the repair of dates that a wrong clock has written."""

from __future__ import annotations

import copy
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, cast

import pytest
from cryptography import x509

from curve_csi.kube.node_certificate import is_renewal_due
from curve_kube.objects.core import Secret, Taint
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.components import etcd
from curve_operator.controllers.cluster import apply, replacement
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.controllers.cluster.secrets import parse_authority
from curve_operator.model.actions import (
    AdvanceReplacement,
    ConditionUpdate,
    IssueCertificate,
    StoreAuthority,
    StoreKeyring,
)
from curve_operator.model.replacement import CredentialsView
from curve_operator.pki import authority as tls
from curve_operator.pki import keyring
from curve_storage.telemetry.credentials import CredentialReport, digest
from tests.support.kube_objects import secret_value
from tests.unit.operator.conftest import START, World, random_bytes

KEY_SECRETS = ("demo-ca", "demo-etcd-ca", "demo-keyring")


class Leak:
    """A settled cluster with a node plugin on n0, whose Secrets are written by the operator's real code."""

    def __init__(self, world: World) -> None:
        world.settle()
        self.world = world
        self.pods = [self.pod("plugin", "n0", "demo-client-tls")]
        self.unwritable: set[str] = set()
        self.renews = True
        """Whether the node plugin renews its certificate when that is due."""
        self.node_certificate = self._issue_to_node()

    @staticmethod
    def pod(name: str, node: str, secret: str) -> Pod:
        spec = {
            "nodeName": node,
            "containers": [{"name": "driver", "ports": [{"name": "http", "containerPort": 1}]}],
            "volumes": [{"name": "config", "projected": {"sources": [{"secret": {"name": secret}}]}}],
        }
        metadata = {"name": name, "labels": {names.LABEL_NAME: "curve-csi"}}
        return from_manifest(Pod, {"metadata": metadata, "spec": spec, "status": {"phase": "Running"}})

    def value(self, secret: str, key: str) -> bytes:
        return secret_value(self.world.objects["Secret", secret], key)

    def key_secrets(self) -> list[dict[str, str]]:
        return [copy.deepcopy(self.world.objects["Secret", name]["data"]) for name in KEY_SECRETS]

    def request(self, **credentials: object) -> None:
        self.world.resource["spec"]["credentials"] = credentials

    async def apply(self, _kind: object, manifest: dict[str, Any], _manager: str) -> None:
        """Stand in for the API server."""
        self.world.objects["Secret", manifest["metadata"]["name"]] = manifest

    async def reconcile(self, times: int = 1) -> ConditionUpdate | None:
        world = self.world
        for _ in range(times):
            bundle = self.value("demo-client-tls", "ca.crt")
            if self.renews and is_renewal_due(self.node_certificate, bundle, world.now):
                self.node_certificate = self._issue_to_node()
            report = CredentialReport([digest(bundle)], [self.node_certificate.decode()])
            observed = replace(world.observed(), credentials=CredentialsView(self.pods, {"plugin": report}))
            plan, _ = make_plan(world.settings, observed, world.now)
            for action in plan.actions:
                if not isinstance(action, AdvanceReplacement | IssueCertificate | StoreAuthority | StoreKeyring):
                    world.carry_out(replace(plan, actions=[action]))
                elif getattr(action, "secret", "") not in self.unwritable:
                    await apply._apply_action(
                        cast(Any, self), cast(Any, None), world.settings, observed, action, world.now
                    )
            world.run_all()
        return next((each for each in plan.conditions if each.type == replacement.CONDITION), None)

    async def phase_after(self, times: int) -> str:
        condition = await self.reconcile(times)
        return condition.reason if condition else ""

    def _issue_to_node(self) -> bytes:
        authority = parse_authority(self.world.observed().get(Secret, "demo-ca"))
        assert authority is not None
        return tls.issue(authority, "node", ["curve:node:n0"], self.world.now).cert


@pytest.fixture
def leak(world: World) -> Leak:
    return Leak(world)


def is_valid(cert: bytes, now: datetime) -> bool:
    certificate = x509.load_pem_x509_certificate(cert)
    return certificate.not_valid_before_utc <= now < certificate.not_valid_after_utc


async def test_replacement_ends_without_time_passing_and_happens_once(leak: Leak) -> None:
    assert await leak.phase_after(1) == ""
    old = leak.value("demo-ca", "tls.crt")
    leak.request(generation=1)
    assert await leak.phase_after(25) == "Replaced"
    assert old not in leak.value("demo-client-tls", "ca.crt")
    assert leak.value("demo-etcd-tls", "ca.crt") == leak.value("demo-etcd-ca", "tls.crt")
    assert list(keyring.parse(leak.value("demo-keyring", "keyring.json"), "", START).keys) == ["k2"]
    replaced = leak.value("demo-ca", "tls.crt")
    leak.world.later(days=31)
    assert [await leak.phase_after(1) for _ in range(3)] == ["Replaced"] * 3
    assert b'"k3"' in leak.value("demo-keyring", "keyring.json"), "the routine rotation must resume"
    assert leak.value("demo-ca", "tls.crt") == replaced


async def test_removing_the_request_is_a_change_whose_end_is_reported(leak: Leak) -> None:
    leak.request(generation=1)
    await leak.reconcile(25)
    first = leak.value("demo-ca", "tls.crt")
    leak.request()
    assert await leak.phase_after(25) == "Replaced"
    assert first not in leak.value("demo-client-tls", "ca.crt")


async def test_old_ca_stays_trusted_until_every_ready_node_has_a_new_certificate(leak: Leak) -> None:
    old = leak.value("demo-ca", "tls.crt")
    leak.renews = False
    leak.request(generation=1)
    assert await leak.phase_after(25) == "Switching"
    leak.world.later(days=3)
    assert await leak.phase_after(3) == "Switching"
    assert old in leak.value("demo-mds-tls", "ca.crt")
    assert b'"k1"' in leak.value("demo-keyring", "keyring.json")
    leak.world.nodes[0] = replace(leak.world.nodes[0], ready=False)
    condition = await leak.reconcile(15)
    assert condition is not None and condition.ok and "not ready: n0" in condition.message


async def test_tainted_node_cannot_block_a_replacement_after_a_rollback_has_dropped_the_list(leak: Leak) -> None:
    leak.renews = False
    taint = Taint(key=names.TAINT_COMPROMISED, effect="NoExecute")
    leak.world.nodes[0] = replace(leak.world.nodes[0], taints=(taint,))
    leak.request(generation=1)
    assert await leak.phase_after(25) == "Replaced"


async def test_secrets_wait_for_one_that_cannot_be_written(leak: Leak) -> None:
    old = leak.value("demo-ca", "tls.crt")
    leak.unwritable = {"demo-etcd-ca"}
    leak.request(generation=1)
    assert await leak.phase_after(10) == "Isolating"
    assert leak.value("demo-ca", "tls.crt") == old
    leak.unwritable = set()
    assert await leak.phase_after(25) == "Replaced"


@pytest.mark.parametrize("reconciles", [2, 9, 25])
async def test_keys_that_a_compromised_node_could_read_are_replaced_again(leak: Leak, reconciles: int) -> None:
    leak.request(compromisedNodes=["gone"])
    await leak.reconcile(reconciles)
    leak.pods += [leak.pod("controller", "gone", "demo-admin-tls"), leak.pod("harmless", "gone", "demo-client-tls")]
    exposed = leak.key_secrets()
    assert await leak.phase_after(5) == "Isolating"
    assert leak.key_secrets() == exposed
    del leak.pods[1]
    assert await leak.phase_after(25) == "Replaced"
    assert not {value for data in exposed for value in data.values()} & {
        value for data in leak.key_secrets() for value in data.values()
    }


@pytest.mark.parametrize("days_ahead", [2, 300, 3000])
async def test_everything_that_a_fast_clock_has_issued_is_repaired(leak: Leak, days_ahead: int) -> None:
    world = leak.world
    del world.objects["Secret", "demo-mds-tls"]
    world.later(days=days_ahead)
    await leak.reconcile(8)
    world.later(days=2)
    await leak.reconcile(8)
    assert not is_valid(leak.value("demo-mds-tls", "tls.crt"), START)
    world.now = START
    await leak.reconcile(8)
    for kind, name in world.objects:
        if kind == "Secret" and leak.value(name, "tls.crt"):
            assert is_valid(leak.value(name, "tls.crt"), START), name
    assert not world.plan().actions


async def test_slow_clock_leaves_certificates_that_are_valid_at_the_real_time(leak: Leak) -> None:
    trust = etcd.trust_hash(leak.value("demo-etcd-tls", "ca.crt"))
    node_certificate = leak.node_certificate
    leak.world.later(days=-5000)
    await leak.reconcile(8)
    for name in ("demo-ca", "demo-mds-tls", "demo-etcd-ca", "demo-etcd-tls"):
        assert is_valid(leak.value(name, "tls.crt"), START) and is_valid(leak.value(name, "tls.crt"), leak.world.now)
    authority = parse_authority(leak.world.observed().get(Secret, "demo-ca"))
    assert authority is not None and tls.is_signed_by(node_certificate, authority)
    assert etcd.trust_hash(leak.value("demo-etcd-tls", "ca.crt")) != trust, "etcd must restart to load the new dates"


def test_token_keys_from_the_future_are_still_rotated() -> None:
    ring, _ = keyring.rotate(keyring.generate(START + timedelta(days=900), random_bytes), START, random_bytes)
    ring, _ = keyring.rotate(ring, START + keyring.ROTATE_AFTER, random_bytes)
    assert list(ring.keys) == ["k1", "k2"]
