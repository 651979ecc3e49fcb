"""What the cluster's Secrets need: the CA and its succession, certificates of the roles, the token keyring. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from curve_operator import names
from curve_operator.components import ROLES
from curve_operator.kube.secrets import data
from curve_operator.model.actions import IssueCertificate, Plan, StoreAuthority, StoreKeyring
from curve_operator.model.observed import Observed
from curve_operator.model.settings import Settings
from curve_operator.pki import authority as tls
from curve_operator.pki import keyring
from curve_operator.planning import legacy_certificate
from curve_storage.rpc.caller_identity import ADMINISTRATOR


def plan_security(settings: Settings, observed: Observed, now: datetime, plan: Plan) -> None:
    """The random bytes of a new key are drawn by whoever acts; here only the need for one is decided."""
    _plan_keyring(settings, observed, now, plan)
    if not settings.tls:
        return
    secret = observed.get("Secret", settings.ca_secret)
    authority = parse_authority(secret) if secret else None
    if authority is None:
        what = "it cannot be read" if secret else "the cluster has none"
        plan.add(StoreAuthority(None, f"a certificate authority is made: {what}", _trusted(settings, observed)))
        return
    step, reason = tls.advance(authority, settings.name, now)
    if reason:
        plan.add(StoreAuthority(step, reason))
    shared = legacy_certificate.wanted(settings, observed)
    if not shared:
        _plan_trust_of_nodes(settings, observed, step, plan)
    for role, sans in _certificates(settings, shared=shared):
        common_name, name = f"{settings.name}-{role}", settings.tls_secret(role)
        held = observed.get("Secret", name)
        cert, key = data(held, "tls.crt"), data(held, "tls.key")
        why = tls.renewal_reason(cert, step, sans, now) if cert and key else "there is none"
        if why:
            plan.add(IssueCertificate(step, name, common_name, tuple(sans), role, f"certificate of {role}: {why}"))
        elif data(held, "ca.crt") != step.bundle():
            plan.add(
                IssueCertificate(
                    step,
                    name,
                    common_name,
                    tuple(sans),
                    role,
                    f"trust bundle of {role}: the CAs changed",
                    keep=(cert, key),
                )
            )


def plan_renewal(settings: Settings, observed: Observed, now: datetime, plan: Plan) -> None:
    """For a cluster that is otherwise left as it is: certificates run out all the same."""
    authority = parse_authority(observed.get("Secret", settings.ca_secret) or {})
    if authority is None or tls.ends_soon(authority.current.cert, now):
        return  # none of its certificates would last longer
    for role, sans in _certificates(settings, shared=True):
        name = settings.tls_secret(role)
        lacking = name == settings.client_secret and observed.get("Secret", name) is None  # after an upgrade
        if lacking or tls.ends_soon(data(observed.get("Secret", name), "tls.crt"), now):
            why = f"certificate of {role}: {'there is none' if lacking else 'it ends soon'}"
            plan.add(IssueCertificate(authority, name, f"{settings.name}-{role}", tuple(sans), role, why))


def _certificates(settings: Settings, *, shared: bool) -> list[tuple[str, list[str]]]:
    """The word in the name of each Secret, and the names in its certificate."""
    found: list[tuple[str, list[str]]] = [each for one in ROLES for each in one.certificates(settings)]
    return [*found, ("admin", [ADMINISTRATOR.uri]), *([("client", [])] if shared else [])]


def _plan_trust_of_nodes(settings: Settings, observed: Observed, authority: tls.Authority, plan: Plan) -> None:
    held = observed.get("Secret", settings.shared_secret)
    if data(held, "tls.key"):
        why = "the shared certificate is withdrawn: nodes have their own"
    elif data(held, "ca.crt") != authority.bundle():
        why = "trust bundle of nodes: " + ("the CAs changed" if held else "there is none")
    else:
        return
    plan.add(IssueCertificate(authority, settings.shared_secret, "", (), "client", why, keep=(b"", b"")))


def _plan_keyring(settings: Settings, observed: Observed, now: datetime, plan: Plan) -> None:
    secret = observed.get("Secret", settings.keyring_secret)
    document = data(secret, "keyring.json")
    if not document:
        plan.add(StoreKeyring("the cluster has no token keys yet"))
        return
    history = ((secret or {}).get("metadata", {}).get("annotations") or {}).get(names.ANNOTATION_KEYRING, "")
    try:
        ring = keyring.parse(document, history, now)
    except (ValueError, KeyError, TypeError):
        plan.wait(
            f"Secret {settings.keyring_secret} is not a keyring: restore it, or delete it and restart all daemons"
        )
        return
    if not history:
        plan.add(StoreKeyring("the age of the token keys is noted", ring.document(), ring.history()))
        return
    # whether a step is due does not depend on the key drawn; the actor repeats it with real randomness
    _, reason = keyring.rotate(ring, now, lambda size: bytes(size))
    if reason:
        plan.add(StoreKeyring(reason, document, history))


def _trusted(settings: Settings, observed: Observed) -> tuple[bytes, ...]:
    """The CAs in the bundles that daemons and clients have; etcd's are another matter."""
    apart = (settings.etcd_ca_secret, settings.tls_secret("etcd"), settings.tls_secret(names.ETCD_CLIENT))
    found = [item for (kind, name), item in sorted(observed.objects.items()) if kind == "Secret" and name not in apart]
    bundles = [data(item, "ca.crt") for item in found]
    return tuple(dict.fromkeys(pem for bundle in bundles for pem in split_pem(bundle) if tls.readable(pem)))


def parse_authority(secret: Mapping[str, Any]) -> tls.Authority | None:
    cert, key = data(secret, "tls.crt"), data(secret, "tls.key")
    if not cert or not key:
        return None
    try:
        current = tls.KeyPair(cert, key)
        _ = current.certificate
        upcoming = None
        if data(secret, "next.crt") and data(secret, "next.key"):
            upcoming = tls.KeyPair(data(secret, "next.crt"), data(secret, "next.key"))
            _ = upcoming.certificate
    except ValueError:
        return None
    return tls.Authority(current, upcoming, tuple(split_pem(data(secret, "retired.crt"))))


def authority_data(authority: tls.Authority) -> dict[str, bytes]:
    found = {"tls.crt": authority.current.cert, "tls.key": authority.current.key, "ca.crt": authority.bundle()}
    if authority.upcoming:
        found.update({"next.crt": authority.upcoming.cert, "next.key": authority.upcoming.key})
    if authority.retired:
        found["retired.crt"] = b"".join(authority.retired)
    return found


def split_pem(bundle: bytes) -> list[bytes]:
    end = b"-----END CERTIFICATE-----\n"
    return [part + end for part in bundle.split(end) if part.strip()]
