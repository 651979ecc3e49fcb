"""The `kubectl curve key` commands that change the keyring in the cluster's Secret.

Each one first writes the new keyring to a file, so that the Secret never has the only copy of a key. `key list` runs in
the pod, like other commands of `curve`.
"""

from collections.abc import Collection
from pathlib import Path

import typer

from curve_kube.objects.core import Secret
from curve_kube.objects.custom import CurveCluster
from curve_kubectl.client import Kubectl
from curve_operator import names
from curve_operator.kube import secrets
from curve_storage.cli import key_generation
from curve_storage.cli.key_generation import AddOption, FileArgument, LostOption
from curve_storage.cli.terminal import say
from curve_storage.crypto import keyring
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import Aborted, FailedPrecondition

app = typer.Typer(help="Create and change the keyring. `key list` runs in the pod.")
# An encrypted default file system needs its keyring before Curve is installed, so `generate` needs no cluster.
app.command()(key_generation.generate)


class _KeyringSecret:
    """The Secret that the CurveCluster names in `spec.encryption.secretName`, and the `current` keyring in it."""

    def __init__(self, kubectl: Kubectl) -> None:
        named = {(each.spec.get("encryption") or {}).get("secretName") for each in kubectl.list(CurveCluster)} - {None}
        if len(named) != 1:
            raise FailedPrecondition(
                f"cannot find the keyring: the CurveClusters of the namespace name {len(named)} keyrings instead of 1",
                where=kubectl.namespace,
                todo="Check --curve-namespace and spec.encryption.secretName",
            )
        self._kubectl = kubectl
        self._secret = kubectl.require(Secret, str(named.pop()))
        self.current = keyring.parse(self._secret.value(keyring.SECRET_KEY), f"Secret {self._secret.name}")

    def replace(self, file: Path, new: Keyring, *, removable: Collection[str] = ()) -> None:
        """Write a keyring to a new file and then to the Secret, from which the `removable` keys may be dropped."""
        key_generation.save(file, new)
        # The chart's admission policy reads this annotation. It stays after a removal, so that a tool that manages the
        # Secret can repeat that. Any other change clears it, because a key that is merged again may be needed again.
        annotations = {names.ANNOTATION_REMOVABLE_KEYS: ",".join(removable) or None}
        metadata = {"resourceVersion": self._secret.metadata.resource_version, "annotations": annotations}
        data = secrets.encode({keyring.SECRET_KEY: file.read_bytes()})
        try:
            self._kubectl.patch(Secret, self._secret.name, {"metadata": metadata, "data": data})
        except Aborted as error:
            raise Aborted(
                "cannot update the keyring: its Secret has changed meanwhile",
                where=self._secret.name,
                todo=f"Delete {file}, which the cluster does not use, and repeat the command",
            ) from error
        say(f"updated the Secret {self._secret.name}. Keep {file} outside the cluster, and not in the backup bucket")


@app.command()
def rotate(context: typer.Context, file: FileArgument, lost: LostOption = None) -> None:
    """Add a new active key to the cluster's keyring, and save the result in FILE."""
    secret = _KeyringSecret(context.obj)
    secret.replace(file, key_generation.add_active_key(secret.current, lost or ()))


@app.command()
def merge(context: typer.Context, file: FileArgument, other: AddOption) -> None:
    """Add the keys of another keyring, such as the other site's or an old copy, and save the result in FILE.

    The active key changes only if the other keyring is the result of rotating the cluster's.
    """
    secret = _KeyringSecret(context.obj)
    secret.replace(file, keyring.merge(secret.current, keyring.load(other)))


@app.command()
def prune(context: typer.Context, file: FileArgument) -> None:
    """Remove the keys that `kubectl curve key list` shows as unused, and save the result in FILE."""
    kubectl: Kubectl = context.obj
    secret = _KeyringSecret(kubectl)
    states = {row["key"]: row["state"] for row in kubectl.in_controller(kubectl.list_driver_pods())("key", "list")}
    new = keyring.without_keys(secret.current, [name for name, state in states.items() if state == "unused"])
    secret.replace(file, new, removable=sorted(secret.current.keys.keys() - new.keys.keys()))
    if len(new.keys) > 1:
        say("the other keys may still be needed; `kubectl curve key list` shows why")
