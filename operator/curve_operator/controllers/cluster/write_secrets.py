"""Apply the actions that write a cluster's Secrets. Planning has no randomness, so all keys are generated here.

A cluster has three *key Secrets*: its certificate authority (CA), the CA of etcd, and the keyring that signs tokens.
Each other Secret has a certificate with its private key, and the *trust bundle* of CA certificates, `ca.crt`.

A *rotation* is the routine renewal of old keys. A *replacement* exchanges all keys after a leak, in phases. Each key
Secret records its phase in an annotation, which is written together with the keys.

An intruder's open watch on a Secret would receive the new keys too. A replacement therefore first copies the Secrets to
names with an unpredictable *suffix*, such as `curve-keyring-1-3f09c1d2e4b5a697`. The newest suffix that exists is the
current one, and Secrets with any other are *superseded*. Only the *trust Secret*, which has no key, keeps its name.
"""

import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from curve_kube.client import KubeClient
from curve_kube.objects.core import Secret
from curve_operator import names
from curve_operator.controllers.cluster.secrets import authority_data, parse_authority, parse_keyring
from curve_operator.kube.secrets import data, encode
from curve_operator.model.actions import (
    AdvanceReplacement,
    CopySecrets,
    IssueCertificate,
    RecordWait,
    RenameSecrets,
    SecretAction,
    StoreAuthority,
    StoreKeyring,
    StoreTrustBundle,
)
from curve_operator.model.observed import ObservedCluster, component_of
from curve_operator.model.replacement import Phase, Replacement
from curve_operator.model.secret_names import next_suffix, with_suffix
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls
from curve_operator.pki import keyring
from curve_operator.planning import manifests


@dataclass(frozen=True)
class SecretWriter:
    """Writes the Secrets of one cluster during one reconcile."""

    kube: KubeClient
    settings: ClusterSettings
    observed: ObservedCluster
    now: datetime

    async def apply(self, action: SecretAction) -> None:
        match action:
            case StoreAuthority():
                await self._store_authority(action)
            case IssueCertificate():
                await self._issue_certificate(action)
            case StoreTrustBundle():
                await self._store_trust_bundle(action)
            case StoreKeyring():
                await self._store_keyring(action)
            case AdvanceReplacement():
                await self._advance_replacement(action)
            case RecordWait():
                # The Secret has the current suffix, so this copies it onto itself.
                await self._copy(action.secret, self.settings.secret_suffix, _record(action.state))
            case RenameSecrets():
                await self._rename_all()
            case CopySecrets(sources=sources):
                # This completes an interrupted `_rename_all`.
                for name in sources:
                    await self._copy(name, self.settings.secret_suffix, self._stored_progress(name))

    async def _store_authority(self, action: StoreAuthority) -> None:
        """Write the CA that the plan has rotated, or generate one if the Secret is missing or unreadable."""
        if action.authority is not None:
            await self._write_authority(action.secret, action.authority, self._stored_progress(action.secret))
            return
        # If a CA was lost, the daemons still have certificates from it, so the new trust bundle includes it.
        lost_cas = action.retired
        authority = tls.new_authority(self._authority_name(action.secret), self.now, lost_cas)
        # A replacement must remove that trust too. Storing no progress makes it begin again.
        await self._write_authority(action.secret, authority, progress={})

    async def _issue_certificate(self, action: IssueCertificate) -> None:
        old = data(self.observed.get(Secret, action.secret), "tls.crt")
        pair = tls.issue(action.authority, action.common_name, list(action.sans), self.now, replaces=old)
        values = {"ca.crt": action.authority.bundle(), "tls.crt": pair.cert, "tls.key": pair.key}
        await self._write(action.secret, action.component, values, {})

    async def _store_trust_bundle(self, action: StoreTrustBundle) -> None:
        values = {"ca.crt": action.authority.bundle()}
        # Every node mounts the trust Secret, so it never keeps a key.
        if action.secret != self.settings.trust_secret:
            stored = self.observed.get(Secret, action.secret)
            values |= {key: data(stored, key) for key in ("tls.crt", "tls.key")}
        await self._write(action.secret, action.component, values, {})

    async def _store_keyring(self, action: StoreKeyring) -> None:
        """Rotate the stored keyring, which is `action.document`, or generate the first one."""
        if action.document:
            stored = keyring.parse(action.document, action.history, self.now)
            ring, _ = keyring.rotate(stored, self.now, secrets.token_bytes)
        else:
            ring = keyring.generate(self.now, secrets.token_bytes)
        name = self.settings.keyring_secret
        await self._write_keyring(name, ring, self._stored_progress(name))

    async def _advance_replacement(self, action: AdvanceReplacement) -> None:
        """Change the keys of a key Secret as the new phase requires. Only three of the phases change any.

        DISTRIBUTING adds a new key as trusted, SWITCHING makes it sign, and REVOKING removes the old ones.
        """
        secret = self.observed.get(Secret, action.secret)
        phase = action.state.phase
        if action.secret == self.settings.keyring_secret:
            ring = parse_keyring(secret, self.now)
            assert ring is not None
            if phase is Phase.DISTRIBUTING:
                ring = keyring.add_key(ring, self.now, secrets.token_bytes)
            elif phase is Phase.SWITCHING:
                ring = keyring.activate_newest(ring, self.now)
            elif phase is Phase.REVOKING:
                ring = keyring.keep_only_active(ring)
            await self._write_keyring(action.secret, ring, _record(action.state))
            return
        authority = parse_authority(secret)
        assert authority is not None
        if phase is Phase.DISTRIBUTING:
            authority = tls.add_successor(authority, self._authority_name(action.secret), self.now)
        elif phase is Phase.SWITCHING:
            authority = tls.activate_upcoming(authority)
        elif phase is Phase.REVOKING:
            authority = tls.Authority(authority.current)
        await self._write_authority(action.secret, authority, _record(action.state))

    async def _rename_all(self) -> None:
        """Copy the current Secrets to names with a new suffix. The first write makes that suffix the current one."""
        settings = self.settings
        suffix = next_suffix(settings.secret_suffix, secrets.token_bytes)
        stored = self.observed.objects.of_kind(Secret)
        if not stored:
            # A new cluster may succeed a deleted one whose names are still watched. It has nothing to copy, so its
            # first Secret establishes the suffix.
            ring = keyring.generate(self.now, secrets.token_bytes)
            await self._write_keyring(with_suffix(settings.keyring_secret, suffix), ring, progress={})
            return
        excluded = {settings.trust_secret, *settings.superseded_secrets(stored)}
        progress = _record(Replacement(settings.credentials.request, Phase.RENAMING, self.now))
        for name in (each.name for each in stored if each.name not in excluded):
            await self._copy(name, suffix, progress if name in settings.key_secrets else {})

    async def _copy(self, name: str, suffix: str, progress: Mapping[str, str]) -> None:
        source = self.observed.get(Secret, name)
        assert source is not None
        values = {key: source.value(key) for key in source.data}
        annotations = {**self._stored_annotation(name, names.ANNOTATION_KEYRING), **progress}
        await self._write(with_suffix(name, suffix), component_of(source), values, annotations)

    def _authority_name(self, secret: str) -> str:
        """Return the name with which the subject of the CA in this Secret begins."""
        return self.settings.name if secret == self.settings.ca_secret else self.settings.etcd_service

    def _stored_progress(self, name: str) -> dict[str, str]:
        """Return a Secret's record of a replacement, which a write would otherwise remove."""
        return self._stored_annotation(name, names.ANNOTATION_REPLACEMENT)

    def _stored_annotation(self, name: str, key: str) -> dict[str, str]:
        secret = self.observed.get(Secret, name)
        annotations = secret.metadata.annotations if secret else {}
        return {key: annotations[key]} if key in annotations else {}

    async def _write_authority(self, name: str, authority: tls.Authority, progress: Mapping[str, str]) -> None:
        await self._write(name, "ca", authority_data(authority), progress)

    async def _write_keyring(self, name: str, ring: keyring.Keyring, progress: Mapping[str, str]) -> None:
        annotations = {**progress, names.ANNOTATION_KEYRING: ring.history()}
        await self._write(name, "keyring", {"keyring.json": ring.document()}, annotations)

    async def _write(
        self, name: str, component: str, values: Mapping[str, bytes], annotations: Mapping[str, str]
    ) -> None:
        labels = names.labels(self.settings.name, component)
        manifest = {
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "Opaque",
            "metadata": {"name": name, "labels": labels, "annotations": dict(annotations)},
            "data": encode(values),
        }
        await self.kube.apply(Secret, manifests.complete(self.settings, manifest), names.FIELD_MANAGER)


def _record(state: Replacement) -> dict[str, str]:
    return {names.ANNOTATION_REPLACEMENT: state.to_annotation()}
