"""Run the Curve operator: wait for the leader Lease, then watch and reconcile resources until the Lease is lost.

`curve-operator disk ...` prepares and mounts a disk inside a chunkserver's pod, and `curve-operator survey ...` looks
for the data of earlier clusters on a node. `curve-operator hook ...` runs a Helm hook, and
`curve-operator dashboard ...` serves a cluster's web dashboard.
"""

import argparse
import asyncio
import os
import signal
import socket
import sys

DEFAULT_HTTP = "0.0.0.0:8080"


def main() -> None:
    if sys.argv[1:2] == ["disk"]:
        # Import only the disk tool, without kopf and the controllers, so that init containers start quickly.
        from curve_operator.disk_setup.main import main as disk_main

        sys.exit(disk_main(sys.argv[2:]))
    if sys.argv[1:2] == ["survey"]:
        from curve_operator.disk_setup.survey import main as survey_main

        sys.exit(survey_main(sys.argv[2:]))
    if sys.argv[1:2] == ["hook"]:
        from curve_operator.helm_hooks import main as hook_main

        sys.exit(hook_main(sys.argv[2:]))
    if sys.argv[1:2] == ["dashboard"]:
        from curve_operator.dashboard.main import main as dashboard_main

        sys.exit(dashboard_main(sys.argv[2:]))
    arguments = _parser().parse_args()
    sys.exit(asyncio.run(_run(arguments)))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="curve-operator", description=__doc__)
    parser.add_argument(
        "--image", default=os.environ.get("CURVE_IMAGE", ""), help="default container image of the daemons"
    )
    parser.add_argument("--namespace", action="append", default=[], help="watch only this namespace; may be repeated")
    parser.add_argument(
        "--snapshot-schedules", action="store_true", help="carry out the CurveSnapshotSchedules of all namespaces"
    )
    parser.add_argument("--lease-namespace", default=os.environ.get("POD_NAMESPACE", "default"))
    parser.add_argument("--http", default=DEFAULT_HTTP, help="host:port of /metrics, /healthz and /readyz")
    parser.add_argument("--log-level", default="info", choices=("debug", "info", "warning", "error"))
    return parser


async def _run(arguments: argparse.Namespace) -> int:
    from curve_operator.runtime.process import OperatorProcess
    from curve_storage.errors import CurveError
    from curve_storage.telemetry import logs

    identity = os.environ.get("POD_NAME") or f"{socket.gethostname()}-{os.getpid()}"
    logs.configure(arguments.log_level, "operator", identity)
    log = logs.get("curve_operator")
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop.set)
    host, _, port = arguments.http.rpartition(":")
    try:
        return await OperatorProcess(
            image=arguments.image,
            namespaces=list(dict.fromkeys(arguments.namespace)),
            lease_namespace=arguments.lease_namespace,
            identity=identity,
            http=(host or "0.0.0.0", int(port)),
            snapshot_schedules=arguments.snapshot_schedules,
        ).run(stop)
    except CurveError as error:
        log.error("the operator failed and is exiting", error=str(error))
        return 1


if __name__ == "__main__":
    main()
