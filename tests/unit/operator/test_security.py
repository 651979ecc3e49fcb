"""Tests for the CA, certificates and token keys, including rotation without interruption."""

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from curve_kube.objects.core import Secret
from curve_kube.objects.decoding import from_manifest
from curve_operator.controllers.cluster.secrets import parse_authority, plan_secrets, split_pem
from curve_operator.model.actions import Plan
from curve_operator.pki import authority as tls
from curve_operator.pki import keyring
from curve_storage.clock import SystemClock
from curve_storage.wire.tls import SERVER_NAME
from curve_storage.wire.token import Keyring as WireKeyring
from tests.support.kube_objects import secret_value

NOW = datetime(2026, 1, 1, tzinfo=UTC)


def random_bytes(size: int) -> bytes:
    return bytes(range(size))


def handshake(authority: tls.Authority, server: tls.KeyPair, client: tls.KeyPair, name: str, directory: Path) -> None:
    """Perform a mutual TLS handshake in memory. Raise ssl.SSLError if either side rejects the other."""
    contexts = []
    for side, pair in (("server", server), ("client", client)):
        cert, key, ca = (directory / f"{side}.{kind}" for kind in ("crt", "key", "ca"))
        cert.write_bytes(pair.cert)
        key.write_bytes(pair.key)
        ca.write_bytes(authority.bundle())
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if side == "server" else ssl.PROTOCOL_TLS_CLIENT)
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_verify_locations(cafile=str(ca))
        context.load_cert_chain(str(cert), str(key))
        contexts.append(context)
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    one = contexts[0].wrap_bio(to_server, to_client, server_side=True)
    two = contexts[1].wrap_bio(to_client, to_server, server_hostname=name)
    pending = [two, one]
    for _ in range(20):
        for side in list(pending):
            try:
                side.do_handshake()
                pending.remove(side)
            except ssl.SSLWantReadError:
                pass
        if not pending:
            return
    raise AssertionError("the handshake does not end")


@pytest.fixture
def now() -> datetime:
    # Use the real time, because the TLS library checks validity periods against the system clock.
    return datetime.now(UTC)


def test_mutual_tls_succeeds_only_with_same_ca_and_matching_server_name(tmp_path: Path, now: datetime) -> None:
    authority = tls.new_authority("demo", now)
    server = tls.issue(authority, "demo-mds", [SERVER_NAME, "demo-mds-0.demo-mds.curve.svc"], now)
    client = tls.issue(authority, "demo-client", [], now)
    for name in (SERVER_NAME, "demo-mds-0.demo-mds.curve.svc"):
        handshake(authority, server, client, name, tmp_path)
    with pytest.raises(ssl.SSLError):
        handshake(authority, server, client, "elsewhere", tmp_path)
    other = tls.new_authority("other", now)
    with pytest.raises(ssl.SSLError):
        handshake(authority, server, tls.issue(other, "x", [], now), SERVER_NAME, tmp_path)


def test_client_certificate_is_rejected_as_server_certificate(tmp_path: Path, now: datetime) -> None:
    authority = tls.new_authority("demo", now)
    client = tls.issue(authority, "demo-client", [], now)
    with pytest.raises(ssl.SSLError):
        handshake(authority, client, client, SERVER_NAME, tmp_path)


def test_certificate_is_renewed_for_missing_name_expiry_other_ca_or_corruption(now: datetime) -> None:
    authority = tls.new_authority("demo", now)
    pair = tls.issue(authority, "x", ["a.b"], now)
    assert tls.renewal_reason(pair.cert, authority, ["a.b"], now) == ""
    assert "lacks the name c.d" in tls.renewal_reason(pair.cert, authority, ["a.b", "c.d"], now)
    assert "expires" in tls.renewal_reason(pair.cert, authority, ["a.b"], now + timedelta(days=300))
    assert "current CA" in tls.renewal_reason(pair.cert, tls.new_authority("y", now), ["a.b"], now)
    assert tls.renewal_reason(b"junk", authority, [], now)


def test_ca_rotation_never_breaks_a_connection(tmp_path: Path, now: datetime) -> None:
    """At every step, a peer that is one step behind can still verify."""
    old = tls.new_authority("demo", now)
    assert tls.rotate(old, "demo", now) == (old, "")
    late = now + tls.CA_LIFETIME - timedelta(days=700)
    known, reason = tls.rotate(old, "demo", late)
    assert reason and known.upcoming is not None and known.current == old.current
    assert tls.rotate(known, "demo", late + timedelta(hours=23)) == (known, "")
    taken, reason = tls.rotate(known, "demo", late + timedelta(hours=25))
    assert reason and taken.current == known.upcoming and taken.retired == (old.current.cert,)
    before, after = set(split_pem(known.bundle())), set(split_pem(taken.bundle()))
    assert old.current.cert in before & after and taken.current.cert in before & after
    leaf = tls.issue(taken, "x", ["a"], late + timedelta(hours=25))
    assert leaf.certificate.issuer == taken.current.certificate.subject
    ended, reason = tls.rotate(taken, "demo", now + tls.CA_LIFETIME + timedelta(days=1))
    assert reason and ended.retired == ()


def test_ca_round_trips_through_secret(world: Any) -> None:
    world.step()
    secret = world.objects["Secret", "demo-ca"]
    authority = parse_authority(from_manifest(Secret, secret))
    assert authority is not None
    assert secret_value(secret, "ca.crt") == authority.bundle()
    secret["data"]["tls.crt"] = "anVuaw=="
    assert parse_authority(from_manifest(Secret, secret)) is None


@pytest.mark.parametrize("name", ["demo-ca", "demo-etcd-ca"])
def test_deleted_ca_is_replaced_without_breaking_trust(world: Any, name: str) -> None:
    """Pods see an updated Secret at different times, so consecutive versions must be compatible."""

    def held() -> list[tuple[x509.Certificate, list[x509.Certificate]]]:
        ours = [key for key in world.objects if key[1].endswith("-tls") and ("etcd" in key[1]) == ("etcd" in name)]
        secrets = [world.objects[key] for key in ours]
        read = x509.load_pem_x509_certificates
        # The nodes' Secret holds only the CA bundle, so use the administrator's certificate in place of theirs.
        nodes = secret_value(world.objects["Secret", "demo-admin-tls"], "tls.crt")
        return [
            (read(secret_value(item, "tls.crt") or nodes)[0], read(secret_value(item, "ca.crt"))) for item in secrets
        ]

    def templates() -> list[Any]:
        return [world.objects["StatefulSet", f"demo-etcd-{member}"]["spec"]["template"] for member in "abc"]

    world.settle()
    # Advance the date, because the name of a CA contains its creation date.
    world.later(days=2)
    started = templates()
    del world.objects["Secret", name]
    for hours in (0, 0, 0, 0, 0, 0, 25):
        before = held()
        if hours:
            restarted = {one != other for one, other in zip(started, templates(), strict=True)}
            assert restarted == {"etcd" in name}, "etcd must read its own anew"
        world.later(hours=hours)
        world.step()
        world.run_all()
        both = [*before, *held()]
        assert all(leaf.issuer in [ca.subject for ca in bundle] for leaf, _ in both for _, bundle in both)
    secret = world.objects["Secret", name]
    new = x509.load_pem_x509_certificate(secret_value(secret, "tls.crt"))
    assert {leaf.issuer for leaf, _ in held()} == {new.subject}
    # This is the documented way to revoke a compromised CA.
    del secret["data"]["retired.crt"]
    world.step()
    assert all(bundle == [new] for _, bundle in held())


def test_each_role_certificate_has_expected_subject_alternative_names(world: Any) -> None:
    for _ in range(3):
        world.step()
    expected = {
        "demo-etcd-tls": "demo-etcd-c-0.demo-etcd.curve.svc.cluster.local",
        "demo-mds-tls": SERVER_NAME,
        "demo-chunkserver-tls": SERVER_NAME,
    }
    for name, san in expected.items():
        certificate = x509.load_pem_x509_certificate(secret_value(world.objects["Secret", name], "tls.crt"))
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert san in names.get_values_for_type(x509.DNSName)
    client = x509.load_pem_x509_certificate(secret_value(world.objects["Secret", "demo-admin-tls"], "tls.crt"))
    sans = client.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert list(sans) == [x509.UniformResourceIdentifier("curve:administrator")]


@pytest.mark.medium
def test_ten_years_of_reconciles_renew_all_certificates_in_time(make_world: Any) -> None:
    world = make_world({"storage": {"nodeSelector": {}, "directories": [{"path": "/d"}]}})
    for _ in range(150):
        world.later(days=30)
        for _ in range(3):
            plan = Plan()
            plan_secrets(world.settings, world.observed(), world.now, plan)
            world.carry_out(plan)
        for name in ("demo-mds-tls", "demo-admin-tls", "demo-ca"):
            certificate = x509.load_pem_x509_certificate(secret_value(world.objects["Secret", name], "tls.crt"))
            assert certificate.not_valid_after_utc > world.now
        bundle = secret_value(world.objects["Secret", "demo-client-tls"], "ca.crt")
        issuer = x509.load_pem_x509_certificate(secret_value(world.objects["Secret", "demo-mds-tls"], "tls.crt")).issuer
        assert issuer in [x509.load_pem_x509_certificate(pem).subject for pem in split_pem(bundle)]


class TestKeyring:
    def test_daemons_can_read_generated_keyring(self, tmp_path: Path) -> None:
        path = tmp_path / "keyring.json"
        path.write_bytes(keyring.generate(NOW, random_bytes).document())
        assert WireKeyring.load(path, SystemClock()).active == "k1"

    def test_key_rotation_distributes_then_activates_then_removes(self) -> None:
        ring = keyring.generate(NOW, random_bytes)
        now = NOW
        assert keyring.rotate(ring, now, random_bytes) == (ring, "")
        now += timedelta(days=31)
        ring, reason = keyring.rotate(ring, now, random_bytes)
        assert reason and ring.active == "k1" and set(ring.keys) == {"k1", "k2"}
        assert keyring.rotate(ring, now + timedelta(minutes=59), random_bytes)[1] == ""
        now += timedelta(hours=1)
        ring, reason = keyring.rotate(ring, now, random_bytes)
        assert reason and ring.active == "k2" and set(ring.keys) == {"k1", "k2"}
        assert keyring.rotate(ring, now + timedelta(hours=47), random_bytes)[1] == ""
        ring, reason = keyring.rotate(ring, now + timedelta(hours=49), random_bytes)
        assert reason and ring.active == "k2" and set(ring.keys) == {"k2"}

    def test_key_history_round_trips_through_secret(self) -> None:
        ring = keyring.generate(NOW, random_bytes)
        later = NOW + timedelta(days=31)
        ring, _ = keyring.rotate(ring, later, random_bytes)
        assert keyring.parse(ring.document(), ring.history(), later + timedelta(days=1)) == ring

    def test_keys_of_unknown_age_are_not_rotated_immediately(self) -> None:
        ring = keyring.parse(keyring.generate(NOW, random_bytes).document(), "", NOW + timedelta(days=100))
        assert keyring.rotate(ring, NOW + timedelta(days=100), random_bytes)[1] == ""

    @pytest.mark.parametrize("document", [b"{}", b"[]", b"x", b'{"active": "k9", "keys": {"k1": "eA=="}}'])
    def test_corrupt_keyring_is_reported_and_not_overwritten(self, world: Any, document: bytes) -> None:
        world.step()
        from curve_operator.kube.secrets import encode

        world.objects["Secret", "demo-keyring"]["data"] = encode({"keyring.json": document})
        plan = world.step()
        assert any("not a keyring" in sentence for sentence in plan.waiting)
        assert secret_value(world.objects["Secret", "demo-keyring"], "keyring.json") == document
