"""The commands that the hook Jobs of the `curve` chart run: `curve-operator hook apply-crds|delete-cluster`."""

import argparse
import asyncio
import sys
from collections.abc import Mapping, Sequence

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects.core import Secret
from curve_kube.objects.custom import CurveCluster, CurveFilesystem, CustomResource, CustomResourceDefinition
from curve_kube.objects.meta import HELM_RELEASE
from curve_operator import names
from curve_operator.api import crd, kinds
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.api.stored_status import read_status
from curve_operator.kube.connection import connect
from curve_storage.errors import CurveError, DeadlineExceeded, FailedPrecondition, InvalidArgument, Unavailable
from curve_storage.untrusted import shell_word

HELM_FIELD_MANAGER = "helm"
"""The field manager of the CRDs. With another one, a later `helm install` would fail with a conflict."""
TIMEOUT = 240.0
"""How long a deletion may take, in seconds. Helm waits 300 seconds for a hook by default."""
POLL_INTERVAL = 1.0


async def apply_crds(kube: KubeClient) -> None:
    """Create or update the CustomResourceDefinitions of this version of the operator."""
    for resource in kinds.ALL:
        await kube.apply(CustomResourceDefinition, crd.definition(resource), HELM_FIELD_MANAGER)
        print(f"applied the CustomResourceDefinition of {resource.kind}")


def check_unused(cluster: CurveCluster) -> None:
    """Raise FailedPrecondition if a CurveCluster's status shows data and its deletion has not been confirmed.

    Admission policies normally refuse this earlier, but they can be turned off, and a deletion cannot be undone.
    """
    name = cluster.name
    confirmed = cluster.metadata.annotations.get(names.ANNOTATION_CONFIRM) == name
    if confirmed or cluster.spec.get("cleanupConfirm") == "Confirm":
        return
    status = read_status(ClusterStatus, cluster.status)
    # The volumes that serve as the object store of a file system are judged with that file system instead.
    volumes = max(status.volumes - status.store_volumes, 0)
    filesystems = status.filesystems_in_use
    if volumes or filesystems:
        blockers = f" ({status.deletion_blockers})" if status.deletion_blockers else ""
        raise FailedPrecondition(
            f"cannot delete CurveCluster {name}: it has {volumes} volume(s) and {filesystems} file system(s) in use"
            f"{blockers}",
            todo=f"Delete their PVCs first, or lose them: kubectl annotate curvecluster {shell_word(name)} "
            f"-n {shell_word(cluster.namespace)} {names.ANNOTATION_CONFIRM}={shell_word(name)}",
        )


def is_uninstalling(release: str, records: Sequence[Mapping[str, str]], resource: CustomResource) -> bool:
    """Return whether a resource may be deleted because Helm is uninstalling `release`.

    Args:
        records: The labels of the Secrets in which Helm stores the release's revisions. There are none if Helm stores
            them elsewhere, as Flux may. It must then suffice that Helm installed the resource with this release.
    """
    if records:
        return max(records, key=lambda labels: int(labels["version"]))["status"] == "uninstalling"
    return resource.metadata.annotations.get(HELM_RELEASE) == release


async def check_uninstalling(kube: KubeClient, namespace: str, release: str, name: str, filesystem: str) -> None:
    """Raise FailedPrecondition if something other than `helm uninstall`, such as `kubectl apply`, created the Job."""
    selector = selectors.match_labels({"owner": "helm", "name": release})
    secrets = kube.list(Secret, namespace, labels=selector, strict=True, only_metadata=True)
    records = [each.metadata.labels async for each in secrets]
    for kind, each in ((CurveCluster, name), (CurveFilesystem, filesystem)):
        resource = await kube.get(kind, each, namespace) if each else None
        if resource and not is_uninstalling(release, records, resource):
            raise FailedPrecondition(
                f"refusing to delete {kind.resource.kind} {each}: Helm is not uninstalling the release {release}",
                todo="Delete this Job, and do not apply the chart's hooks yourself",
            )


async def delete_cluster(kube: KubeClient, namespace: str, name: str, filesystem: str, timeout: float) -> None:
    """Delete a CurveCluster and its CurveFilesystem, if one is named, and wait until both are gone.

    Raises:
        FailedPrecondition: The cluster holds data. Nothing has been deleted.
        DeadlineExceeded: The operator has not finished within `timeout` seconds.
    """
    deadline = asyncio.get_running_loop().time() + timeout
    if cluster := await kube.get(CurveCluster, name, namespace):
        check_unused(cluster)
    await _delete(kube, CurveCluster, namespace, name, deadline)
    # The operator deletes an empty file system with its cluster, but leaves one that held data.
    if filesystem:
        await _delete(kube, CurveFilesystem, namespace, filesystem, deadline)


async def _delete(kube: KubeClient, kind: type[CustomResource], namespace: str, name: str, deadline: float) -> None:
    while True:
        try:
            found = await kube.get(kind, name, namespace)
            if found is None:
                print(f"deleted {kind.resource.kind} {name}")
                return
            reason = found.status.get("message") or "the operator has not removed its finalizer"
            if not found.is_deleting:
                await kube.delete(kind, name, namespace)
        # An admission policy answers InvalidArgument for as long as the status still shows data.
        except (InvalidArgument, Unavailable) as error:
            reason = str(error)
        if asyncio.get_running_loop().time() >= deadline:
            raise DeadlineExceeded(
                f"{kind.resource.kind} {name} has not been deleted: {reason}",
                todo="Remove the cause and repeat `helm uninstall`",
            )
        await asyncio.sleep(POLL_INTERVAL)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="curve-operator hook", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("apply-crds", help="create or update the CustomResourceDefinitions")
    delete = commands.add_parser("delete-cluster", help="delete an unused cluster and wait until it is gone")
    delete.add_argument("--namespace", required=True)
    delete.add_argument("--release", required=True)
    delete.add_argument("--cluster", required=True)
    delete.add_argument("--filesystem", default="")
    return parser


async def _run(options: argparse.Namespace) -> None:
    async with connect() as kube:
        if options.command == "apply-crds":
            await apply_crds(kube)
        else:
            await check_uninstalling(kube, options.namespace, options.release, options.cluster, options.filesystem)
            await delete_cluster(kube, options.namespace, options.cluster, options.filesystem, TIMEOUT)


def main(arguments: Sequence[str]) -> int:
    """Run a hook command and return its exit status."""
    try:
        asyncio.run(_run(_parser().parse_args(arguments)))
    except CurveError as error:
        print(f"curve-operator: {error}", file=sys.stderr)
        return 1
    return 0
