"""The commands that diagnose a cluster: `doctor`, `explain`, `top`, `impact`, `protection` and `support-bundle`."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from curve_storage.cli import diagnosis
from curve_storage.cli.connect import ConfigOption, OutputOption, connect_mds
from curve_storage.cli.diagnosis import BundleOption, SecondsOption
from curve_storage.cli.output import Format
from curve_storage.cli.terminal import say
from curve_storage.client.config import find_config_file, load_client_config
from curve_storage.diagnosis import bundle, render
from curve_storage.diagnosis.explain import explain as explain_claim
from curve_storage.diagnosis.findings import examine
from curve_storage.diagnosis.impact import assess_impact
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.samples import Target
from curve_storage.errors import InvalidArgument
from curve_storage.playground import state as playground_state
from curve_storage.playground.layout import PlaygroundLayout, kind_of
from curve_storage.units import MiB

_LOG_BYTES = 4 * MiB

MetricsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--metrics",
        envvar="CURVE_METRICS_TARGETS",
        help="A daemon's metrics address as NODE=HOST:PORT. Repeatable. Default: the daemons of the playground.",
        show_default=False,
    ),
]


def register(app: typer.Typer) -> None:
    """Add the commands to the main program."""
    for command in (doctor, explain, top, impact, protection, support_bundle):
        app.command()(command)
    app.command("state", hidden=True)(print_state)


def _find_playground(config: Path | None) -> PlaygroundLayout | None:
    """Return the playground to which the client configuration belongs, if any."""
    directory = find_config_file(config).parent
    state = playground_state.load(directory)
    return PlaygroundLayout(directory, state) if state else None


def _find_targets(config: Path | None, metrics: Sequence[str] | None) -> Iterator[Target]:
    for text in metrics or ():
        node, _, address = text.partition("=")
        if not node or not address.rpartition(":")[2].isdecimal():
            raise InvalidArgument(f"{text!r} is not a metrics address", todo="Use --metrics NODE=HOST:PORT")
        yield Target(name=text, node=node, address=address)
    if not metrics and (layout := _find_playground(config)):
        for port in layout.state.ports:
            name, _, purpose = port.partition(".")
            if purpose == "http":
                yield Target(
                    name=name, component=kind_of(name), node=layout.node_of(name), address=layout.address(port)
                )


@asynccontextmanager
async def open_collector(
    config: Path | None, metrics: Sequence[str] | None = None
) -> AsyncIterator[Callable[[], Awaitable[ClusterState]]]:
    """Yield a function that collects the state of the configured cluster. `metrics` are the values of `--metrics`."""
    # The HTTP client takes long to import, and other commands do not need it.
    from curve_storage.diagnosis.collect import collect_state

    tls = load_client_config(config).tls
    latest = None

    async def collect() -> ClusterState:
        nonlocal latest
        latest = await collect_state(mds, tls, list(_find_targets(config, metrics)), previous=latest)
        return latest

    async with connect_mds(config) as mds:
        yield collect


def _sample(config: Path | None, metrics: Sequence[str] | None, seconds: float = 0.0) -> list[ClusterState]:
    """Collect two states that are `seconds` apart, or only one if that is 0."""

    async def work() -> list[ClusterState]:
        async with open_collector(config, metrics) as collect:
            states = [await collect()]
            if seconds:
                await asyncio.sleep(seconds)
                states.append(await collect())
            return states

    return asyncio.run(work())


def doctor(
    source: BundleOption = None,
    seconds: SecondsOption = 3.0,
    metrics: MetricsOption = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Name the causes of the cluster's problems, each with its remedy, the most important first.

    Exit with 8 if a problem is critical, with 9 for any other problem of the cluster, and with 10 if only single PVCs
    have problems.
    """
    states = bundle.read_bundle(source) if source else _sample(config, metrics, seconds)
    diagnosis.show_findings(examine(states), output)


def explain(
    name: Annotated[str, typer.Argument(help="/VOLUME, FILESYSTEM/, FILESYSTEM/DIRECTORY or NAMESPACE/PVC.")],
    source: BundleOption = None,
    seconds: SecondsOption = 10.0,
    metrics: MetricsOption = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Explain why a volume or file system is stuck or slow, with the most likely cause first.

    Exit with 8 if it is stuck, with 9 if it is slow or degraded, and with 4 if that could not be found out.
    """
    states = bundle.read_bundle(source) if source else _sample(config, metrics, seconds)
    explanation = explain_claim(states[-1], name, states[0])
    diagnosis.show_result(explanation, render.render_explanation, output)
    diagnosis.exit_with_verdict([explanation])


def top(
    view: Annotated[render.View, typer.Argument(help="What to list.")] = render.View.PVCS,
    seconds: SecondsOption = 3.0,
    metrics: MetricsOption = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show IOPS, throughput, latency and queue depth. In a terminal, the table refreshes until interrupted."""
    diagnosis.show_top(lambda: _sample(config, metrics)[0], view, seconds, output)


def impact(
    target: Annotated[str, typer.Argument(help="node/NAME or disk/ID.")],
    source: BundleOption = None,
    metrics: MetricsOption = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show which volumes the loss of a node or disk would affect, and whether its data fits elsewhere."""
    states = bundle.read_bundle(source) if source else _sample(config, metrics)
    diagnosis.show_result(assess_impact(states[-1], target), render.render_impact, output)


def protection(
    name: Annotated[str, typer.Argument(help="Show only this /VOLUME, FILESYSTEM/DIRECTORY or NAMESPACE/PVC.")] = "",
    source: BundleOption = None,
    metrics: MetricsOption = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show the age of each volume's last backup, verification, standby copy and snapshot, unprotected ones first.

    Exit with 8 if one is unprotected, or else with 9 if one is at risk, or with 4 if one is unknown.
    """
    states = bundle.read_bundle(source) if source else _sample(config, metrics)
    diagnosis.show_protection(states[-1], lambda each: name in ("", each), name, output)


def support_bundle(
    file: Annotated[Path, typer.Argument(help="The archive to write.")] = Path("curve-support.tar.gz"),
    seconds: SecondsOption = 3.0,
    metrics: MetricsOption = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Save the cluster's state, metrics and findings, and a playground's logs, for `curve doctor --from`."""
    layout = _find_playground(config)
    diagnosis.save_bundle(file, _sample(config, metrics, seconds), _read_logs(layout) if layout else (), output)


def _read_logs(layout: PlaygroundLayout) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the end of each log, or the reason why it cannot be read."""
    for path in (*layout.logs.glob("*.log"), *layout.host_root.glob("*/*/process.log")):
        try:
            with path.open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - _LOG_BYTES))
                data = log.read(_LOG_BYTES)
        except OSError as error:
            data = f"cannot read this log: {error}\n".encode()
        yield str(path.relative_to(layout.directory)), data


def print_state(metrics: MetricsOption = None, config: ConfigOption = None) -> None:
    """Print the cluster's state as JSON, for `kubectl curve`."""
    # Unlike msgspec, the standard encoder escapes everything but printable ASCII.
    say(json.dumps(json.loads(msgspec.json.encode(_sample(config, metrics)[0]))))
