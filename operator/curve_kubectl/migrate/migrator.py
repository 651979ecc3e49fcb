"""Migrate one PVC: observe the objects, and take the next step until none is left.

A migration gives a PVC another PersistentVolume. It takes the present one, the *source*, away from the PVC, and has a
pod copy it to a new volume. That pod and its two temporary PVCs are in Curve's namespace. A PVC's volume is immutable,
so the PVC is then deleted and created again, bound to the *destination*. That is the verified copy, the source itself
after a cancellation, or an *old* volume, which is the retained source of an earlier migration.

`plan.choose_step` makes every decision, and this module does the reading and writing. The progress is in the *record*,
an annotation on the source. It names the destination only once that is decided, which ends the copying and the chance
to cancel. The source, the old volumes and the temporary objects carry a label with a hash of the PVC's name, by which
any later command finds them (`Observed.labelled`).

If the kind of source allows it, the pod makes a *first pass* while the application still runs. The source is then still
*in service*: it stays with the PVC, and the pod reads through an *alias*, a second PersistentVolume for its storage.
"""

import asyncio
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Any

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects.catalog import find_kind
from curve_kube.objects.core import Node, ResourceQuota
from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import CSIDriver, PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kubectl import recreate
from curve_kubectl.client import Kubectl
from curve_kubectl.encryption import Encryption
from curve_kubectl.migrate.checks import find_users
from curve_kubectl.migrate.plan import choose_step
from curve_kubectl.migrate.release import explain_silent_node, select_nodes
from curve_kubectl.migrate.source_kind import classify
from curve_kubectl.migrate.state import (
    NodeReport,
    Observed,
    RecordedMigration,
    Request,
    class_of,
    find_migration,
    phase_of,
)
from curve_kubectl.migrate.steps import Step, explain_cancelling
from curve_operator import own_pods
from curve_operator.names import MIGRATION_DIVERGED_KEY, MIGRATION_KEY
from curve_storage.cli.terminal import say
from curve_storage.errors import Aborted, AlreadyExists, CurveError, DeadlineExceeded, NotFound, PermissionDenied

_MIN_POLL_SECONDS = 0.25
_POD_POLL_SECONDS = 0.5
_MAX_POLL_SECONDS = 5.0
_RETRY_SECONDS = 30.0
"""How long failing requests are repeated. A ResourceQuota, for example, still counts a PVC just after its deletion."""
_PARALLEL_KUBELETS = 16
HOW_TO_CONTINUE = "Repeat the command to continue"
_OUTPUT_LOCK = threading.Lock()


def report(*lines: str, err: bool = True) -> None:
    """Print lines without mixing them with those of another thread."""
    with _OUTPUT_LOCK:
        say(*lines, err=err)


def _has_switched(observed: Observed) -> bool:
    """Return whether a migration has ended, without leaving the user a choice between two volumes."""
    # An old volume is marked as diverged if a pod may have written to it after the copy.
    is_diverged = any(MIGRATION_DIVERGED_KEY in each.metadata.annotations for each in observed.labelled)
    return not (find_migration(observed.labelled) or is_diverged) and observed.volume_of(observed.claim) is not None


async def _ask_kubelets(kube: KubeClient, nodes: Sequence[Node]) -> list[NodeReport]:
    slots = asyncio.Semaphore(_PARALLEL_KUBELETS)

    async def ask(node: Node) -> NodeReport:
        try:
            async with slots:
                return NodeReport(node, await kube.list_running_pods(node.name))
        except PermissionDenied:
            # This is no fault of the node, which the user would otherwise be told to power off.
            raise
        except CurveError as error:
            return NodeReport(node, error=error.what or type(error).__name__)

    return await asyncio.gather(*map(ask, nodes))


class Goal(Enum):
    """How far `Migrator.run` goes."""

    READY = auto()
    """The next step needs the application to stop."""
    SWITCHED = auto()
    """The PVC has its destination, so the application can start. Temporary objects may be left."""
    DONE = auto()


class Migrator:
    """Moves one PVC to another volume. All progress is stored in Kubernetes, so a later command can resume it.

    `drivers` says for each of Curve's CSI drivers whether it is the file system driver. Another thread can set
    `interrupted` to make `run` give up.

    Attributes:
        request: What the user has asked for.
        is_done: Whether `check` or `run` has seen the end of the migration.
        has_first_pass: Whether the latest record says that the copy begins while the application runs.
    """

    def __init__(
        self,
        kubectl: Kubectl,
        request: Request,
        drivers: Mapping[str, bool],
        interrupted: threading.Event | None = None,
    ) -> None:
        self.is_done = self.has_first_pass = False
        self._interrupted = interrupted or threading.Event()
        self._curve = kubectl.in_namespace(request.curve_namespace)
        self._user = kubectl.in_namespace(request.namespace)
        self.request = request
        self._drivers = drivers
        self._selector = selectors.match_labels({MIGRATION_KEY: request.key})
        # True until this command has seen a record. Only while it is true may it start a migration or repeat a failed
        # copy, so that it neither loops nor restarts what another command has cancelled.
        self._is_new_command = True
        self._last_report = ""

    def check(self) -> None:
        """Raise CurveError if the migration has yet to begin and would be refused. This changes nothing."""
        with self._naming_claim():
            observed = self.observe()
            if find_migration(observed.labelled) is None:
                step = self.choose(observed)
                self._check_admission(step)
                self.is_done = step.action == "done"

    @contextmanager
    def _naming_claim(self) -> Iterator[None]:
        try:
            yield
        except CurveError as error:
            where = f"{self.request.namespace}/{self.request.name}"
            raise type(error)(error.what, where=where, todo=error.todo) from error

    def run(self, timeout: float, goal: Goal = Goal.DONE) -> None:
        """Take steps until the goal has been reached. If the migration has ended, print its summary.

        Raises:
            DeadlineExceeded: Nothing new has happened for `timeout` seconds.
            CurveError: The migration cannot begin or continue.
        """
        with self._naming_claim():
            last = self._take_steps(timeout, goal)
        self.is_done = last.action == "done"
        if self.is_done:
            report(*last.message.split("\n"), err=False)
        else:
            self._report(last.message)

    def _take_steps(self, timeout: float, goal: Goal) -> Step:
        seen: set[str] = set()
        # `progressed` is the time of the last new message, and `succeeded` that of the last step without an error.
        # `acted` is when the present wait began. The longer it lasts, the less often the objects are polled.
        progressed = succeeded = acted = time.monotonic()
        while not self._interrupted.is_set():
            try:
                observed = self.observe()
            except CurveError as error:
                self._pause_after(error, succeeded)
                continue
            if goal is Goal.SWITCHED and not self._is_new_command and _has_switched(observed):
                return Step("ready", "pods can use the PVC again")
            step = self.choose(observed, until_ready=goal is Goal.READY)
            if step.action in ("ready", "done"):
                return step
            self._check_admission(step)
            text = f"{step.message} {step.warning}".strip()
            self._report(text)
            # A message that returns is no progress, because a controller may undo a step again and again.
            if (milestone := step.milestone or step.message) not in seen:
                seen.add(milestone)
                progressed = time.monotonic()
            elif time.monotonic() - progressed > timeout:
                raise DeadlineExceeded(
                    f"the migration has made no progress for {timeout:g} seconds: {text}",
                    todo=f"{HOW_TO_CONTINUE}{self._explain_cancelling(observed)}",
                )
            try:
                self.take(step)
            except CurveError as error:
                self._pause_after(error, succeeded)
                continue
            if step.action == "wait" and goal is Goal.SWITCHED and self._await_pods(observed):
                acted = time.monotonic()
            elif step.action == "wait":
                # The application may be stopped, so a wait must not last much longer than what it waits for.
                self._interrupted.wait(min(_MIN_POLL_SECONDS + (time.monotonic() - acted) / 20, _MAX_POLL_SECONDS))
            else:
                acted = time.monotonic()
            succeeded = time.monotonic()
        raise Aborted("the command has been interrupted", todo=HOW_TO_CONTINUE)

    def _await_pods(self, observed: Observed) -> bool:
        """Wait briefly for the application's pods or the copy to end. Return False if neither is running.

        This polls with one request instead of a whole observation, which would slow down a small cluster.
        """

        def list_users(pods: Sequence[Pod]) -> dict[str, bool]:
            names = find_users(self.request, replace(observed, pods=pods))
            return {each.name: each.is_deleting for each in pods if each.name in names}

        users = list_users(observed.pods)
        found = find_migration(observed.labelled)
        # The pod of the first pass does not end by itself.
        pod = observed.temporary_pods.get(found.migration.pod) if found and not found.migration.is_in_service else None
        copying_pod = pod if pod and phase_of(pod) == "Running" else None
        if not (users or copying_pod):
            return False

        def has_changed() -> bool:
            if users:
                return list_users(self._user.list(Pod)) != users
            assert copying_pod is not None
            return self._curve.get(Pod, copying_pod.name) != copying_pod

        deadline = time.monotonic() + _MAX_POLL_SECONDS
        # The next observation reports an error that persists.
        with suppress(CurveError):
            while not self._interrupted.wait(_POD_POLL_SECONDS) and not has_changed() and time.monotonic() < deadline:
                pass
        return True

    def choose(self, observed: Observed, *, until_ready: bool = False) -> Step:
        """Return the next step of the migration. Raises CurveError if it cannot begin or continue."""
        choose = partial(choose_step, self.request, is_new_command=self._is_new_command, until_ready=until_ready)
        step = choose(observed)
        if found := find_migration(observed.labelled):
            if step.action == "ask nodes":
                try:
                    nodes = self._ask_nodes(found)
                except PermissionDenied as error:
                    raise PermissionDenied(
                        f"cannot ask the nodes whether they use pv/{found.source.name}: {error.what}",
                        todo=f"Obtain this permission. {HOW_TO_CONTINUE}{self._explain_cancelling(observed)}",
                    ) from error
                except CurveError as error:
                    return Step("wait", "waiting for the list of the nodes:", warning=str(error))
                step = choose(replace(observed, nodes=nodes))
            if step.action == "wait" and not step.warning:
                step = replace(step, warning=self._explain_stuck_pod(observed))
            self._is_new_command = False
            self.has_first_pass = found.migration.has_first_pass
        return step

    def _explain_stuck_pod(self, observed: Observed) -> str:
        """Return the remedy if a node that is not ready holds up the deletion of a pod with the PVC's data, or ""."""
        users = find_users(self.request, observed)
        pods = [*observed.temporary_pods.values(), *(each for each in observed.pods if each.name in users)]
        for name in sorted({each.spec.node_name for each in pods if each.is_deleting and each.spec.node_name}):
            # This only explains a wait, so its failure must not end the command.
            with suppress(CurveError):
                node = self._user.get(Node, name)
                if node and not (node.is_ready or node.is_out_of_service):
                    return f"(the node {name} is not ready) {explain_silent_node(node)}"
        return ""

    def _ask_nodes(self, found: RecordedMigration) -> list[NodeReport]:
        """Return a report for each node that can reach the source, with its running pods where they are needed.

        If the status of a node shows whether the source is mounted there, its kubelet normally need not be asked.
        """
        all_nodes = self._user.list(Node)
        asked = nodes = select_nodes(all_nodes, found.source)
        if classify(found.source, self._read_driver(found.source), all_nodes).is_tracked:
            # The first pass keeps the source in use on its node, so that status says nothing about other pods there.
            asked = [each for each in nodes if found.migration.is_in_first_pass and each.name == found.migration.node]
        reports = {each.node.name: each for each in self._user.call(lambda kube: _ask_kubelets(kube, asked))}
        return [reports.get(each.name, NodeReport(each)) for each in nodes]

    def _read_driver(self, volume: PersistentVolume) -> CSIDriver | None:
        return self._user.get(CSIDriver, volume.driver) if volume.driver else None

    def observe(self) -> Observed:
        """Read the Kubernetes objects that the migration involves. Raises CurveError.

        The objects cannot be read atomically, and another command may advance the same migration meanwhile. They are
        therefore read again until the labelled PersistentVolumes, which hold the record, are the same before and after.
        """
        labelled = self._user.list(PersistentVolume, labels=self._selector)
        while True:
            observed = self._read_objects(labelled)
            labelled = self._user.list(PersistentVolume, labels=self._selector)
            if labelled == observed.labelled:
                return observed

    def _read_objects(self, labelled: Sequence[PersistentVolume]) -> Observed:
        volumes = {each.name: each for each in labelled}

        def add_volume(name: str) -> None:
            if name and name not in volumes and (volume := self._user.get(PersistentVolume, name)):
                volumes[name] = volume

        # Read the destination before the PVC. If Kubernetes binds the two in between, a patch that is based on this
        # observation carries an outdated version of the volume and fails, instead of undoing the binding.
        if found := find_migration(labelled):
            add_volume(found.migration.destination)
        manifest = self._user.get_manifest(PersistentVolumeClaim, self.request.name)
        claim = None if manifest is None else from_manifest(PersistentVolumeClaim, manifest)
        labelled_pods = self._curve.list(Pod, labels=self._selector)
        temporary_pods = {each.name: each for each in labelled_pods if own_pods.is_own(each, self._curve.namespace)}
        temporary_claims = {each.name: each for each in self._curve.list(PersistentVolumeClaim, labels=self._selector)}
        for each in filter(None, (claim, *temporary_claims.values())):
            add_volume(each.spec.volume_name)
        observed = Observed(manifest, labelled, volumes, self._user.list(Pod), temporary_claims, temporary_pods)
        if found:
            migration = found.migration
            # The PVC is about to be created again with its recorded owner references. Those of deleted owners are
            # left out, or the garbage collector could delete it at once.
            if claim is None:
                deleted = [each["uid"] for each in migration.owners if self._is_owner_deleted(each)]
                observed = replace(observed, deleted_owners=deleted)
            # The alias has yet to be created, and is built from the source's whole manifest.
            if migration.is_in_first_pass and migration.alias_volume not in volumes:
                source = self._user.get_manifest(PersistentVolume, found.source.name)
                observed = replace(observed, source_manifest=source)
            # The binding pod is an idle one that makes a class with WaitForFirstConsumer provision the new volume.
            pod = temporary_pods.get(migration.pod) or temporary_pods.get(migration.binding_pod)
            return self._add_report(observed, pod) if pod and not migration.destination else observed
        if not self._is_new_command:
            return observed
        return self._add_preconditions(observed, claim)

    def _add_preconditions(self, observed: Observed, claim: PersistentVolumeClaim | None) -> Observed:
        """Return `observed` with what `checks` needs to decide whether a migration of the PVC may begin."""
        # Unclaimed volumes matter, because Kubernetes would bind one of those instead of provisioning a new one.
        unclaimed = {each.name: each for each in self._user.list(PersistentVolume) if each.spec.claim_ref is None}
        observed = replace(observed, volumes={**unclaimed, **observed.volumes})
        if volume := observed.volume_of(claim):
            observed = replace(
                observed,
                source_manifest=self._user.get_manifest(PersistentVolume, volume.name),
                source_kind=classify(volume, self._read_driver(volume), self._user.list(Node)),
            )
        replications = self._user.call(lambda kube: kube.list_all(CurveReplication, strict=True, missing_ok=True))
        classes = {each.name: each for each in self._user.list(StorageClass)}
        quotas = self._user.list(ResourceQuota)
        observed = replace(observed, classes=classes, quotas=quotas, replications=replications, drivers=self._drivers)
        return replace(observed, loses_encryption=self._loses_encryption(observed))

    def _loses_encryption(self, observed: Observed) -> bool:
        source = observed.volume_of(observed.claim)
        target_class = observed.classes.get(self.request.to_class)
        if source is None or target_class is None:
            return False

        # The controller's pod is looked for only when a command is run, because most migrations need none.
        def run_in_controller(*words: str) -> Any:
            curve = self._curve.in_controller(self._curve.list_driver_pods())
            return curve(*words)

        encryption = Encryption(run_in_controller)
        is_encrypted = encryption.is_volume_encrypted(source, observed.classes.get(class_of(source)), self._drivers)
        return is_encrypted and not encryption.is_class_encrypted(target_class)

    def _is_owner_deleted(self, reference: Manifest) -> bool:
        namespace = self._user.namespace
        try:
            owner = self._user.call(
                lambda kube: kube.get_owner(reference["apiVersion"], reference["kind"], reference["name"], namespace)
            )
        # An owner that cannot be read is kept. For example, the application's own operator is suspended for the
        # migration, and may be what serves the conversion webhook of the owner's kind.
        except CurveError:
            return False
        return owner is None or owner.uid != reference["uid"] or owner.is_deleting

    def _add_report(self, observed: Observed, pod: Pod) -> Observed:
        """Return `observed` with the pod's last log line or, while it is pending, the warning that explains why."""
        if phase_of(pod) == "Pending":
            pending = {each.uid for each in observed.temporary.values() if phase_of(each) == "Pending"}
            events = self._curve.list_events({"type": "Warning"})
            # The scheduler also warns while a new volume is simply being provisioned.
            events = [each for each in events if "unbound immediate PersistentVolumeClaims" not in each.message]
            latest = {each.involved_object.uid: each.message for each in events}
            # `pending` has the temporary PVCs and the pod. The pod sorts last, because a PVC's warning usually explains
            # that of the pod.
            order = sorted(pending & latest.keys(), key=lambda uid: uid == pod.uid)
            return replace(observed, pod_warning=latest[order[0]] if order else "")
        try:
            line = self._curve.read_log(pod.name, "copy", lines=1)
        except CurveError as error:
            return replace(observed, pod_warning=f"(cannot read the log of the pod {pod.name}: {error.what})")
        return replace(observed, pod_report=line.strip())

    def _check_admission(self, step: Step) -> None:
        """Raise CurveError if Pod Security, a LimitRange or a webhook would refuse an object of a later step.

        `step.planned` lists those objects. A dry run of each reveals a refusal before anything has been changed.
        """
        for item in step.planned:
            replaces_original = item["metadata"]["name"] == self.request.name
            try:
                self._client_for(item).create(item, dry_run=True)
            except CurveError as error:
                # The original PVC still exists, and still counts towards the quotas, which `checks` has examined.
                is_due_to_original = isinstance(error, AlreadyExists) or "exceeded quota" in error.what
                if not (replaces_original and is_due_to_original):
                    raise type(error)(
                        f"cannot migrate the PVC, because a {item['kind']} could not be created: {error.what}",
                        todo="Nothing was changed. Remove the cause, and repeat the command",
                    ) from error

    def _client_for(self, item: Manifest) -> Kubectl:
        return self._curve if item["metadata"].get("namespace") == self._curve.namespace else self._user

    def take(self, step: Step) -> None:
        """Carry out one step of the migration by creating, patching or deleting a Kubernetes object.

        The step has no effect if the object has changed since it was read. Raises CurveError.
        """
        if step.action in ("wait", "ready", "done"):
            return
        item = step.subject
        client = self._client_for(step.subject)
        if step.action == "create":
            # A missing namespace is an error, unlike a missing object below.
            with suppress(AlreadyExists):
                if (client.namespace, item["metadata"]["name"]) == (self.request.namespace, self.request.name):
                    recreate.create_claim(client, item)
                else:
                    client.create(item)
            return
        if step.action == "hand over":
            # This gives up the ownership of the new PVC's fields, so that Helm or Argo CD can change them again.
            recreate.hand_over(client, item["metadata"]["name"])
            return
        # The object has changed or is gone. The next observation shows that, and leads to another step.
        with suppress(Aborted, NotFound):
            if step.action == "patch":
                client.patch(find_kind("v1", item["kind"]), item["metadata"]["name"], step.patch)
            else:
                metadata = item["metadata"]
                client.call(
                    lambda kube: kube.delete(
                        find_kind("v1", item["kind"]),
                        metadata["name"],
                        metadata["namespace"],
                        uid=metadata["uid"],
                        version=metadata["resourceVersion"],
                    )
                )

    def _pause_after(self, error: CurveError, succeeded: float) -> None:
        """Wait before a failed request is repeated, or raise its error if there has been no success for long."""
        # A missing permission is not retried before a migration has been recorded, because there is nothing to finish.
        is_hopeless = self._is_new_command and isinstance(error, PermissionDenied)
        if is_hopeless or time.monotonic() - succeeded > _RETRY_SECONDS:
            raise type(error)(f"{error.where}: {error.what}", todo=error.todo or HOW_TO_CONTINUE) from error
        self._report(f"retrying after an error: {error}")
        self._interrupted.wait(2.0)

    def _explain_cancelling(self, observed: Observed) -> str:
        found = find_migration(observed.labelled)
        return (
            f". {explain_cancelling(self.request, found.source)}" if found and not found.migration.destination else ""
        )

    def _report(self, message: str) -> None:
        if message != self._last_report:
            self._last_report = message
            report(f"{self.request.namespace}/{self.request.name}: {message}")
