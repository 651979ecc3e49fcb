"""The entry point of `kubectl curve`: its own commands, and the forwarding of all others to `curve` in a pod.

In each command, `context.obj` is a `Kubectl` client for the namespace in which Curve is installed, and its
`for_claims()` is one for the user's own namespace. They reach the API server through a `kubectl proxy` child process,
*the proxy*.
"""

import difflib
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, NoReturn

import typer
from rich.console import Group

from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kubectl import (
    bench,
    dashboard,
    keys,
    options,
    preflight,
    probe_pod,
    processes,
    replication,
    rescue,
    restore,
    status,
    support,
)
from curve_kubectl.client import Kubectl
from curve_kubectl.collector import Collector
from curve_kubectl.migrate.command import migrate_claims
from curve_kubectl.options import OutputOption
from curve_storage.cli import diagnosis, exits
from curve_storage.cli.diagnosis import BundleOption, SecondsOption
from curve_storage.cli.output import Format
from curve_storage.diagnosis import bundle, render
from curve_storage.diagnosis.causes import prioritize
from curve_storage.diagnosis.explain import explain
from curve_storage.diagnosis.findings import examine
from curve_storage.diagnosis.impact import assess_impact
from curve_storage.diagnosis.model import ClusterState
from curve_storage.errors import InvalidArgument, NotFound, Unavailable
from curve_storage.telemetry import logs

app = typer.Typer(
    help="Diagnose and manage Curve on Kubernetes. Any other command, such as `volume list`, runs as `curve` in the "
    "CSI controller's pod. `kubectl curve -- --help-all` lists those.",
    epilog="\n\n".join(f"{', '.join(flags)}: {text}" for flags, text in options.OPTIONS.items()),
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)

ImageOption = Annotated[str, typer.Option(help="The Curve image. Default: the installed one.", show_default=False)]
PullSecretOption = Annotated[list[str] | None, typer.Option(help="A Secret for pulling the image. Repeatable.")]
StartOption = Annotated[float, typer.Option("--timeout", min=0, help="Seconds to wait for a pod to start.")]
_START_SECONDS = 180.0
_STANDARD_OUTPUT = ("-", "/dev/stdout")
"""The file names with which a command, such as `metadata backup`, writes a file to standard output."""
FORWARDED_COMMANDS = (
    *("backup", "chunk", "chunkserver", "copyset", "feature-level", "fs", "metadata", "playground", "pool"),
    *("scheduler", "server", "snapshot", "state", "version", "volume"),
)
"""The commands that only `curve` has. Importing them would slow down every start of the plugin."""


def _sample(kubectl: Kubectl, seconds: float) -> list[ClusterState]:
    collector = Collector(kubectl)
    return collector.sample(seconds)


@app.command("status")
def show_status(context: typer.Context, seconds: SecondsOption = 2.0, output: OutputOption = Format.TABLE) -> None:
    """Show the health, what needs attention, and the capacity, load and backup age. Exit with 4 if no MDS answers.

    With --wait or --watch, run `curve status` instead.
    """
    collector = Collector(context.obj)
    summary = status.summarize(collector.sample(seconds), collector.objects, context.obj.namespace)
    diagnosis.show_result(summary, status.render, output)
    if summary.status is None:
        raise typer.Exit(4)


@app.command("preflight")
def check_nodes(
    context: typer.Context,
    image: ImageOption = "",
    pull_secret: PullSecretOption = None,
    selector: Annotated[str, typer.Option("--selector", "-l", help="Check only the nodes with these labels.")] = "",
    directory: Annotated[str, typer.Option(help="The host directory for Curve's data.")] = preflight.DATA_DIRECTORY,
    timeout: StartOption = _START_SECONDS,
    output: OutputOption = Format.TABLE,
) -> None:
    """Check each node from a temporary privileged pod, and print matching Helm values. Exit with 8 if a check fails."""
    if not directory.startswith("/"):
        raise InvalidArgument(f"{directory!r} is not an absolute path", todo="Correct --directory")
    base = probe_pod.base_spec(context.obj, image, pull_secret or ())
    survey = preflight.survey_nodes(context.obj, base, selector, directory, timeout)
    checks = [preflight.check_limit_ranges(context.obj), *preflight.evaluate(survey)]
    checks += preflight.check_earlier_data(context.obj, survey)
    values = preflight.suggest_values(survey, directory)
    diagnosis.show_result({"checks": checks, "values": values}, lambda _: preflight.render(checks, values), output)
    if any(check.result == "failed" for check in checks):
        raise typer.Exit(8)


@app.command("doctor")
def list_findings(
    context: typer.Context,
    source: BundleOption = None,
    nodes: Annotated[
        bool, typer.Option("--nodes", help="Also run the checks of preflight, which create pods.")
    ] = False,
    seconds: SecondsOption = 3.0,
    output: OutputOption = Format.TABLE,
) -> None:
    """Name the causes of the cluster's problems, each with its remedy, the most important first.

    Exit with 8 if a problem is critical, with 9 for any other problem of the cluster, and with 10 if only single PVCs
    have problems.
    """
    if source and nodes:
        raise InvalidArgument("cannot check the nodes of a support bundle", todo="Omit --nodes or --from")
    states = bundle.read_bundle(source) if source else _sample(context.obj, seconds)
    findings = examine(states)
    if nodes:
        base = probe_pod.base_spec(context.obj, "", ())
        survey = preflight.survey_nodes(context.obj, base, "", preflight.DATA_DIRECTORY, _START_SECONDS)
        findings += preflight.to_findings(preflight.evaluate(survey))
    diagnosis.show_findings(prioritize(findings), output)


@app.command("explain")
def explain_claims(
    context: typer.Context,
    target: Annotated[str, typer.Argument(help="pvc/NAME, or pod/NAME for all of a pod's PVCs.")],
    seconds: SecondsOption = 10.0,
    output: OutputOption = Format.TABLE,
) -> None:
    """Explain why a PVC is stuck or slow, with the most likely cause first. JSON output is a list of PVCs.

    Exit with 8 if it is stuck, with 9 if it is slow or degraded, and with 4 if that could not be found out.
    """
    kind, _, name = target.partition("/")
    if kind not in ("pvc", "persistentvolumeclaim", "pod") or not name:
        raise InvalidArgument(f"cannot explain {target!r}", todo="Use the form pvc/NAME or pod/NAME")
    user: Kubectl = context.obj.for_claims()
    claims = user.require(Pod, name).claim_names if kind == "pod" else [name]
    for claim in claims:
        # This reports a claim that does not exist, which is one reason for a pod to be stuck.
        user.require(PersistentVolumeClaim, claim)
    states = _sample(context.obj, seconds)
    state = states[-1]
    keys = sorted({f"{user.namespace}/{each}" for each in claims} & {volume.name for volume in state.volumes})
    if not keys:
        if state.kubernetes and (reason := state.kubernetes.unknown.get("claims")):
            raise Unavailable(f"cannot explain {target}: {reason}")
        raise NotFound(f"{target} does not use the Curve cluster in the namespace {context.obj.namespace}")
    # The first sample is the baseline for what has changed by the last one.
    explanations = [explain(state, key, states[0]) for key in keys]
    diagnosis.show_result(explanations, lambda found: Group(*map(render.render_explanation, found)), output)
    diagnosis.exit_with_verdict(explanations)


@app.command("top")
def show_top(
    context: typer.Context,
    view: Annotated[render.View, typer.Argument(help="What to list.")] = render.View.PVCS,
    seconds: SecondsOption = 3.0,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show IOPS, throughput, latency and queue depth. In a terminal, the table refreshes until interrupted."""
    collector = Collector(context.obj)
    diagnosis.show_top(collector.collect, view, seconds, output)


@app.command("impact")
def show_impact(
    context: typer.Context,
    target: Annotated[str, typer.Argument(help="node/NAME or disk/ID.")],
    output: OutputOption = Format.TABLE,
) -> None:
    """Show which PVCs the loss of a node or disk would affect, and whether its data fits elsewhere."""
    collector = Collector(context.obj)
    diagnosis.show_result(assess_impact(collector.collect(), target), render.render_impact, output)


@app.command("protection")
def show_protection(
    context: typer.Context,
    target: Annotated[str, typer.Argument(help="Show only pvc/NAME.", show_default=False)] = "",
    everything: Annotated[bool, typer.Option("--all-namespaces", "-A", help="Show every namespace.")] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show the age of each PVC's last backup, verification, standby copy and snapshot, unprotected ones first.

    Exit with 8 if one is unprotected, or else with 9 if one is at risk, or with 4 if one is unknown.
    """
    if target and everything:
        raise InvalidArgument("--all-namespaces cannot be used with the name of a PVC", todo="Use --namespace")
    prefix = "" if everything else f"{context.obj.for_claims().namespace}/"
    key = target and prefix + target.removeprefix("pvc/").removeprefix("persistentvolumeclaim/")
    collector = Collector(context.obj)
    state = collector.collect()
    diagnosis.show_protection(state, lambda name: name == key if key else name.startswith(prefix), key, output)


@app.command("bench")
def run_bench(
    context: typer.Context,
    storage_class: Annotated[str, typer.Option("--class", help="The StorageClass to measure.")] = "curve-block",
    seconds: Annotated[float, typer.Option(min=0.1, max=300, help="Seconds for each of the seven jobs.")] = 5.0,
    mebibytes: Annotated[int, typer.Option(min=1, max=768, help="Size of the test file in MiB.")] = 256,
    image: ImageOption = "",
    pull_secret: PullSecretOption = None,
    timeout: StartOption = _START_SECONDS,
    output: OutputOption = Format.TABLE,
) -> None:
    """Measure any StorageClass with a temporary PVC of 1 GiB, and report the results, the versions and the hardware.

    This slows down other PVCs while it runs.
    """
    user: Kubectl = context.obj.for_claims()
    base = probe_pod.base_spec(context.obj, image, pull_secret or ())
    collector = Collector(context.obj)
    report = bench.run(user, collector, base, storage_class, mebibytes=mebibytes, seconds=seconds, timeout=timeout)
    diagnosis.show_result(report, bench.render, output)


@app.command("support-bundle")
def save_support_bundle(
    context: typer.Context,
    file: Annotated[Path, typer.Argument(help="The archive to write.")] = Path("curve-support.tar.gz"),
    lines: Annotated[int, typer.Option(min=1, help="Number of lines to keep from the end of each log.")] = 5000,
    seconds: SecondsOption = 3.0,
    output: OutputOption = Format.TABLE,
) -> None:
    """Save findings, metrics, resources, events, logs and kernel messages. Secrets are never read."""
    collector = Collector(context.obj)
    states, files = support.gather(collector, seconds, lines)
    diagnosis.save_bundle(file, states, files, output)


app.command("dashboard")(dashboard.open_dashboard)
app.command("rescue")(rescue.rescue_cluster)
app.command("restore")(restore.restore_claims)
app.command("migrate")(migrate_claims)
app.add_typer(replication.app, name="replication")
app.add_typer(keys.app, name="key")


def find_forwarded(invocation: options.Invocation) -> list[str] | None:
    """Return the arguments to forward to the `curve` command in a pod, or None if the plugin handles them itself.

    The plugin's own commands are forwarded too if they follow `--`, or if the invocation names a node to run on.
    """
    first, *rest = invocation.arguments or ["--help"]
    if first == "--":
        return rest
    # The plugin's `status` prints one summary. Only the one in the pod can wait or watch.
    if first == "status" and any(word.startswith(("--wait", "--watch", "-w")) for word in rest):
        return invocation.arguments
    is_own = first in ("-h", "--help", "replication", *(command.name for command in app.registered_commands))
    is_own = is_own or (first == "key" and rest[:1] != ["list"])
    return None if is_own and not invocation.node else invocation.arguments


def check_command(invocation: options.Invocation) -> None:
    """Raise InvalidArgument if neither the plugin nor `curve` has the command. One after `--` may be a newer one."""
    first = invocation.arguments[0] if invocation.arguments else "--help"
    commands = (each.name or "" for each in app.registered_commands)
    groups = (each.name or "" for each in app.registered_groups)
    known = [*commands, *groups, *FORWARDED_COMMANDS]
    if first in known or first.startswith("-"):
        return
    similar = "".join(f"Did you mean `{each}`? " for each in difflib.get_close_matches(first, known, n=1))
    raise InvalidArgument(
        f"there is no command {first!r}",
        todo=f"{similar}See `kubectl curve --help` and `kubectl curve -- --help-all`",
    )


def _forward(kubectl: Kubectl, node: str, arguments: Sequence[str]) -> NoReturn:
    """Run `curve` in a pod with this program's standard streams, and exit with its status."""
    container = kubectl.choose_container(kubectl.list_driver_pods(), node)
    command = [*kubectl.build_curve_command(), *arguments]
    # The proxy was needed only to find the pod, and the command may run for a long time.
    kubectl.stop_proxy()
    # Output from the pod is normally escaped for display, which would corrupt a file that is written to it.
    is_binary = any(word.rpartition("=")[2] in _STANDARD_OUTPUT for word in arguments)
    sys.exit(processes.execute_interactively(kubectl.options, container, command, is_binary=is_binary))


def _dispatch() -> None:
    invocation = options.parse(sys.argv[1:])
    check_command(invocation)
    if (forwarded := find_forwarded(invocation)) is not None:
        _forward(invocation.kubectl, invocation.node, forwarded)
    app(invocation.arguments, prog_name="kubectl curve", obj=invocation.kubectl)


def main() -> None:
    """Run the command, and exit with one of the statuses of `curve`."""
    # Temporary pods and the proxy must also be removed when the plugin is terminated.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    # By default, warnings would go to the standard output, which may be JSON.
    logs.configure("warning")
    exits.run_program(_dispatch)


if __name__ == "__main__":
    main()
