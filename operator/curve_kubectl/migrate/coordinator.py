"""Migrate the PVCs of applications in parallel, and stop each application only for its last changes.

Each PVC has its own `Migrator`, which alone keeps its data safe: no pod can start with a PVC during its last pass,
whatever happens to the workload. This module only decides when the pods stop and start.

An *application* is a set of PVCs with the workloads that use them. Each goes through these phases:

1. Check that all its PVCs can be migrated, and that its workloads can be stopped.
2. Copy the PVCs while the application runs. This is the *first pass*.
3. Scale the workloads to zero, copy the remaining changes in the *last pass*, and switch the PVCs to the new volumes.
4. Start the workloads again.
5. Delete the temporary objects.

If an earlier command has left a workload stopped, the next command begins with phase 3.

Stopping a workload *marks* it with a label that records its number of replicas. `is_marked` holds until phase 4 has
removed that label, and `is_stopped` if the workload also has zero replicas. `Migrator.run` goes as far as its goal:
`Goal.READY` is the end of phase 2, `Goal.SWITCHED` the end of phase 3, and the default the end of phase 5.
"""

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from typing import Final

from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import Workload
from curve_kubectl.client import Kubectl
from curve_kubectl.migrate.applications import (
    Application,
    check_stop,
    describe,
    find_stalled_pod,
    is_marked,
    is_stopped,
    owns,
    plan_restart,
    plan_stop,
)
from curve_kubectl.migrate.migrator import HOW_TO_CONTINUE, Goal, Migrator, report
from curve_kubectl.migrate.state import Request
from curve_operator import names
from curve_operator.names import MIGRATION_KEY
from curve_storage.errors import Aborted, CurveError, InUse

_MANAGER: Final = "curve-migrate"
_GUARD_SECONDS = 2.0
"""How often a stopped workload is checked for replicas that something has added, or that it does not delete."""


def _run_all[T](function: Callable[[T], object], items: Iterable[T], threads: int) -> list[CurveError]:
    """Call a function for each item in parallel, and return the errors once all calls have ended."""
    with ThreadPoolExecutor(max(threads, 1)) as pool:
        calls = [pool.submit(function, each) for each in items]
    errors = []
    for call in calls:
        try:
            call.result()
        except CurveError as error:
            errors.append(error)
    return errors


@contextmanager
def _scaling(workload: Workload) -> Iterator[None]:
    """Add to an error that a workload may be stopped. A request that has failed may still have taken effect."""
    try:
        yield
    except CurveError as error:
        raise type(error)(
            f"cannot scale it, so the application may be stopped: {error.what}",
            where=f"{workload.namespace}/{describe(workload)}",
            todo=HOW_TO_CONTINUE,
        ) from error


class Coordinator:
    """Runs the migrations of one command.

    Args:
        user: A client for the namespace of the PVCs.
        requests: The request for each PVC, by its name.
        drivers: For each of Curve's CSI drivers, whether it is the file system driver.
        parallel: How many applications are migrated at once, and how many PVCs are in their first pass.
    """

    def __init__(
        self, user: Kubectl, requests: Mapping[str, Request], drivers: Mapping[str, bool], parallel: int, timeout: float
    ) -> None:
        self._user = user
        self._requests = requests
        self._drivers = drivers
        self._parallel = parallel
        self._timeout = timeout
        self._first_passes = threading.Semaphore(parallel)
        self._interrupted = threading.Event()

    def run(self, applications: Sequence[Application]) -> list[CurveError]:
        """Migrate the applications, and return the errors. The failure of one does not affect the others."""
        errors: list[CurveError] = []
        # The work has a thread of its own, so that Ctrl-C reaches this one at once, which then ends the others.
        with ThreadPoolExecutor(1) as pool:
            try:
                errors += pool.submit(
                    _run_all, lambda each: errors.extend(self._migrate(each)), applications, self._parallel
                ).result()
            finally:
                self._interrupted.set()
        return errors

    def _create_migrator(self, claim: str) -> Migrator:
        return Migrator(self._user, self._requests[claim], self._drivers, self._interrupted)

    def _migrate(self, application: Application) -> list[CurveError]:
        """Take one application through its phases, and return the errors of the first phase that fails."""
        if self._interrupted.is_set():
            return []
        claims = application.claims
        is_resumed = any(map(is_stopped, application.workloads))
        if not is_resumed and (errors := self._check(application)):
            return errors
        migrators = [self._create_migrator(name) for name in claims]
        if not is_resumed and (errors := _run_all(self._prepare, migrators, self._parallel)):
            return errors
        pending = [each for each in migrators if not each.is_done]
        if pending and (errors := self._finish(application, pending)):
            return errors
        for workload in application.workloads:
            with _scaling(workload):
                self._restart(workload)
        needing_cleanup = [each for each in pending if not each.is_done]
        return _run_all(lambda each: each.run(self._timeout), needing_cleanup, self._parallel)

    def _check(self, application: Application) -> list[CurveError]:
        """Return the reasons for which an application cannot move, before any of its PVCs has been copied."""
        if not application.workloads:
            return []
        migrators = [self._create_migrator(name) for name in application.claims]
        if errors := _run_all(Migrator.check, migrators, self._parallel):
            return errors
        # `check_stop` refuses a workload whose PVCs would be deleted when it is scaled to zero.
        needs_stop = any(not (each.is_done or each.request.cancel) for each in migrators)
        return _run_all(check_stop, application.workloads if needs_stop else (), 1)

    def _prepare(self, migrator: Migrator) -> None:
        with self._first_passes:
            migrator.run(self._timeout, Goal.READY)

    def _finish(self, application: Application, migrators: Sequence[Migrator]) -> list[CurveError]:
        """Stop the application, and keep it stopped until all its PVCs have their new volumes or have failed."""
        # A cancellation keeps a stopped workload stopped until its PVCs are usable, but stops no other.
        is_cancelling = any(each.request.cancel for each in migrators)
        workloads = [each for each in application.workloads if is_marked(each) or not is_cancelling]
        if workloads and not is_cancelling and not any(map(is_stopped, workloads)):
            self._await_other_pods(workloads, [each.request.name for each in migrators])
        if not is_cancelling:
            # During the first pass, a StatefulSet may have been given the policy to delete its PVCs when scaled down.
            for current in filter(None, map(self._read, workloads)):
                check_stop(current)
        whole_copies = threading.Semaphore(self._parallel)
        ended = threading.Event()

        def finish(migrator: Migrator) -> None:
            # After a first pass, little is left to copy, so all such PVCs are finished in parallel. The semaphore
            # limits how many of the others are copied at the same time.
            with nullcontext() if migrator.has_first_pass else whole_copies:
                migrator.run(self._timeout, Goal.SWITCHED)

        def guard() -> None:
            # Another tool may scale the workload up again. Its new pod cannot start, but once that pod is scheduled, it
            # keeps its PVC from being replaced. This thread therefore repeats the stop.
            while not ended.wait(_GUARD_SECONDS):
                for workload in workloads:
                    with suppress(CurveError):
                        self._stop(workload, is_repeated=True)
                        self._delete_stalled_pod(workload)

        for workload in workloads:
            with _scaling(workload):
                self._stop(workload, is_repeated=False)
        guardian = threading.Thread(target=guard)
        guardian.start()
        try:
            errors = _run_all(finish, migrators, len(migrators))
        finally:
            ended.set()
            guardian.join()
        if errors:
            message = "remains stopped. Repeat the command, or run it with --cancel instead of --to-class"
            for workload in workloads:
                self._report(workload, message)
        return errors

    def _await_other_pods(self, workloads: Sequence[Workload], claims: Sequence[str]) -> None:
        """Wait until only the workloads use the PVCs, so that their stop does not last longer than it must."""
        deadline = time.monotonic() + self._timeout
        reported: list[str] = []
        while others := [
            pod.name
            for pod in self._user.list(Pod)
            if pod.spec.node_name and set(claims) & set(pod.claim_names)
            if not any(owns(each, pod) for each in workloads)
        ]:
            if others != reported:
                self._report(workloads[0], f"waiting until you have deleted these pods: {names.abbreviate(others)}")
                reported = others
            if time.monotonic() > deadline or self._interrupted.wait(_GUARD_SECONDS):
                raise InUse(
                    f"cannot finish the migration while these pods use its PVCs: {names.abbreviate(others)}",
                    todo=f"Stop them, and delete those that have completed. {HOW_TO_CONTINUE}",
                )

    def _stop(self, workload: Workload, *, is_repeated: bool) -> None:
        while not self._interrupted.is_set() and (current := self._read(workload)):
            if (patch := plan_stop(current, is_repeated=is_repeated)) is None:
                return
            if self._patch(current, patch):
                text = "stopping it again. Suspend the tool that has started it" if is_repeated else "stopping it"
                self._report(workload, text)
                if "persistentVolumeClaimRetentionPolicy" in patch["spec"]:
                    self._report(workload, "changed whenScaled to Retain. Change it back after the migration")
                return

    def _delete_stalled_pod(self, workload: Workload) -> None:
        current = self._read(workload)
        if current and current.status.replicas > 1 and (pod := find_stalled_pod(current, self._user.list(Pod))):
            self._report(workload, f"deleting the pod {pod.name}, for whose readiness the StatefulSet would wait")
            self._user.call(lambda kube: kube.delete(Pod, pod.name, pod.namespace, uid=pod.uid))

    def _restart(self, workload: Workload) -> None:
        """Give a stopped workload its replicas again, and then remove the label that has recorded their number."""
        while (current := self._read(workload)) and is_marked(current):
            if patch := plan_restart(current):
                if self._patch(current, patch):
                    self._report(workload, "starting it again")
                continue
            # The command's entry in `managedFields` is removed too. Otherwise server-side apply, which Helm uses, would
            # refuse to change the fields that this command has set.
            manifest = self._user.get_manifest(type(workload), workload.name) or {}
            managers = manifest.get("metadata", {}).get("managedFields", [])
            others = [each for each in managers if each.get("manager") != _MANAGER]
            self._patch(current, {"metadata": {"labels": {MIGRATION_KEY: None}, "managedFields": others}})

    def _read(self, workload: Workload) -> Workload | None:
        return self._user.get(type(workload), workload.name)

    def _patch(self, workload: Workload, changes: Manifest) -> bool:
        """Patch a workload, and return False if it has changed since it was read."""
        version = workload.metadata.resource_version
        try:
            self._user.call(
                lambda kube: kube.patch(
                    type(workload), workload.name, workload.namespace, changes, version=version, manager=_MANAGER
                )
            )
        except Aborted:
            return False
        return True

    def _report(self, workload: Workload, message: str) -> None:
        report(f"{workload.namespace}/{describe(workload)}: {message}")
