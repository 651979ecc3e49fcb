"""A tenant's objects must neither break the diagnosis of a cluster nor weaken the redaction of a support bundle."""

import gzip
import io
from typing import Any

import pytest

from curve_kubectl.redaction import Redactor
from curve_operator import inventory
from curve_storage.diagnosis.assemble import assemble
from curve_storage.diagnosis.bundle import write_bundle
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.model import ClusterState, Status
from tests.support.kube_objects import decoded


def collect(*events: dict[str, Any], size: str = "1") -> ClusterState:
    """Return the state of a cluster with the pending claim shop/data."""
    storage_class = {"kind": "StorageClass", "metadata": {"name": "block"}, "provisioner": "curve"}
    claim = {
        "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": "shop", "name": "data"},
        "spec": {"storageClassName": "block", "resources": {"requests": {"storage": size}}},
    }
    records = inventory.convert(decoded([storage_class, claim, *events]), "system", {"CSIDriver": "not listed"})
    return assemble(ClusterState(time=1, status=Status(), largest_volume={"default": 100}), [], records)


def event(namespace: str = "shop", **fields: str) -> dict[str, Any]:
    subject = {"kind": "PersistentVolumeClaim", "namespace": "shop", "name": "data"}
    common = {"kind": "Event", "reason": "ProvisioningFailed", "message": "failed"}
    return {**common, "metadata": {"namespace": namespace}, "involvedObject": subject, **fields}


def diagnose(state: ClusterState) -> list[str]:
    return [finding.code for finding in derive_findings(state, namespaces=["shop"])]


def test_claim_larger_than_any_float_is_diagnosed() -> None:
    assert diagnose(collect(size="10e399")) == ["capacity_exhausted"]


@pytest.mark.parametrize("timestamp", ["0000-01-01T00:00:00Z", "10000-01-01T00:00:00Z", "9999-12-31T23:59:59.999999Z"])
def test_event_with_an_impossible_time_has_none(timestamp: str) -> None:
    assert [each.time for each in collect(event(eventTime=timestamp)).kubernetes.events] == [0]


def test_event_about_another_namespace_is_ignored() -> None:
    assert diagnose(collect(event())) == ["provisioning_failed"]
    assert diagnose(collect(event("attacker"))) == ["claim_pending"]


def test_long_event_is_truncated() -> None:
    (found,) = collect(event(message="x" * 100_000, reason="x" * 100_000)).kubernetes.events
    assert len(found.message + found.reason) < 10_000


@pytest.mark.parametrize("word", ["password", "Bearer", "-----BEGIN"])
def test_remembered_word_does_not_disable_a_pattern(word: str) -> None:
    text = "password=HIDDEN Bearer HIDDEN -----BEGIN KEY-----HIDDEN-----END KEY-----"
    assert "HIDDEN" not in Redactor([{"token": word}]).redact_text(text)


def test_redacting_a_tenants_object_does_not_erase_words_from_logs() -> None:
    redactor = Redactor([])
    assert redactor.redact_object({"token": "chunkserver"}) == {"token": "REDACTED"}
    assert redactor.redact_text("chunkserver") == "chunkserver"


def test_every_bundle_redacts_its_states_and_findings() -> None:
    archive = io.BytesIO()
    write_bundle(archive, [collect(event(message="cannot reach http://user:HIDDEN@proxy"))])
    assert gzip.decompress(archive.getvalue()).count(b"http://REDACTED@proxy") == 2
