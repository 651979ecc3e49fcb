"""The command line of `kubectl curve migrate`."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated

import typer

from curve_kubectl import probe_pod, restore
from curve_kubectl.client import Kubectl
from curve_kubectl.migrate.migrator import HOW_TO_CONTINUE, Migrator
from curve_kubectl.migrate.state import Request
from curve_storage.cli.terminal import say
from curve_storage.errors import CurveError, InvalidArgument
from curve_storage.units import format_quantity, parse_size


def _parse_claim(target: str) -> str:
    kind, _, name = target.partition("/")
    if kind not in ("pvc", "persistentvolumeclaim") or not name:
        raise InvalidArgument(f"cannot migrate {target!r}", todo="Use the form pvc/NAME")
    return name


def migrate_claims(
    context: typer.Context,
    targets: Annotated[list[str], typer.Argument(metavar="pvc/NAME...", help="The PVCs, which are moved in turn.")],
    to_class: Annotated[str, typer.Option(help="The Curve StorageClass of the new volume.")] = "",
    size: Annotated[str, typer.Option(help="The size of the new volume. Default: that of the old one.")] = "",
    node: Annotated[str, typer.Option(help="Copy on this node, which then also gets a new local volume.")] = "",
    back_to: Annotated[
        str, typer.Option(help="Give the PVC this old PersistentVolume again, which also cancels a migration.")
    ] = "",
    allow_unencrypted: Annotated[
        bool, typer.Option("--allow-unencrypted", help="Move an encrypted PVC to a class that does not encrypt.")
    ] = False,
    timeout: Annotated[float, typer.Option(min=0, help="Seconds to wait while there is no progress.")] = 900.0,
) -> None:
    """Copy a PVC to a new Curve volume, verify the copy, and give it the PVC's name.

    Stop the PVC's pods first. The old volume is retained until you delete it. To continue after an interruption, repeat
    the command.
    """
    kubectl: Kubectl = context.obj
    claims = [_parse_claim(each) for each in targets]
    if bool(to_class) == bool(back_to):
        raise InvalidArgument("the command needs either --to-class or --back-to", todo="Give exactly one of them")
    if back_to and (size or node or len(claims) > 1):
        raise InvalidArgument("--back-to takes one PVC, and neither --size nor --node", todo="Omit the others")
    request = Request(
        namespace=kubectl.for_claims().namespace,
        name="",
        curve_namespace=kubectl.namespace,
        to_class=to_class,
        back_to=back_to.rpartition("/")[2],
        size=format_quantity(parse_size(size)) if size else "",
        node=node,
        allow_unencrypted=allow_unencrypted,
        # The pod that copies uses the image of the installed CSI controller.
        # Going back must also work while Curve is not running, so it does not look that up.
        pod_spec=probe_pod.base_spec(kubectl, "", ()) if to_class else {},
    )
    drivers = restore.find_installed_drivers(kubectl)
    for name in claims:
        try:
            summary = Migrator(kubectl, replace(request, name=name), drivers).run(timeout)
            say(*summary.split("\n"))
        except CurveError as error:
            raise type(error)(error.what, where=f"{request.namespace}/{name}", todo=error.todo) from error
        except KeyboardInterrupt:
            say(f"interrupted. A running copy goes on. {HOW_TO_CONTINUE}", err=True)
            raise
