"""The `curve rescue` command, which declares disks lost so that the cluster continues without them.

A copyset that has lost its quorum continues from a *survivor*, its most current remaining replica. The command has
three separate uses:

    DISK...                Shows the effects, asks for confirmation, and declares the disks lost.
    --accept               Stops the cluster's reports about the rescued data, after the user has checked that data.
    --accept-loss VOLUME   Replaces the volume's data that has no replica left with zeros.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from rich.console import Console

from curve_storage.cli.commands.filesystem import run_on_cluster
from curve_storage.cli.connect import ConfigOption, OutputOption, call_mds, volume_ref
from curve_storage.cli.output import Column, Format, message_to_dict, print_trimmed, show, table
from curve_storage.cli.rescue_options import AcceptLossOption, AcceptOption, DryRunOption, LostArgument, YesOption
from curve_storage.cli.terminal import confirm, say
from curve_storage.client.cluster import Cluster
from curve_storage.errors import InvalidArgument
from curve_storage.proto import filesystems_pb2, mds_pb2
from curve_storage.units import format_size

_TIMEOUT = 60.0

DISK_COLUMNS = (
    Column("ID", lambda r: str(r["id"]), right=True),
    Column("KIND", lambda r: "metaserver" if r["kind"] == "meta" else "chunkserver"),
    Column("SERVER", lambda r: r["server"] or "unknown"),
    Column("COPYSETS", lambda r: str(r["copysets"]), right=True),
    Column("STATE", lambda r: "lost" if r["lost"] else "failed" if r["disk"] == "error" else "down"),
    Column("LAST HEARTBEAT", lambda r: r["last_heartbeat"] or "unknown"),
)
_EFFECT = Column("EFFECT", lambda r: _describe_effect(r))
VOLUME_COLUMNS = (Column("VOLUME", lambda r: r["name"]), Column("PVC", lambda r: r["claim"] or "-"), _EFFECT)
FILESYSTEM_COLUMNS = (Column("FILE SYSTEM", lambda r: r["name"]), _EFFECT)


def rescue(
    disks: LostArgument = None,
    dry_run: DryRunOption = False,
    yes: YesOption = False,
    accept: AcceptOption = False,
    accept_loss: AcceptLossOption = "",
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Declare disks permanently lost, and continue from the replicas that are left. Safe to repeat.

    Data that has lost its quorum continues from its most current replica, which may lack acknowledged writes. Its
    volumes and file systems must be attached or mounted again. A lost disk can never rejoin with its data.

    Data without any replica fails with an I/O error, until you delete its volume or use --accept-loss. For an
    object store, that option ends the mounts of its file systems.

    Without arguments, this lists the disks that are down, and shows the progress of a rescue.
    """
    if accept_loss:
        if disks or dry_run or accept:
            raise InvalidArgument("--accept-loss cannot be combined with other requests", todo="Run it separately")
        if not yes:
            confirm(f"Replace the lost data of volume {accept_loss} and of its snapshots with zeros?")
        call_mds(config, lambda mds: mds.topology.AcceptLoss(volume_ref(accept_loss)), _TIMEOUT)
        say(f"the lost data of volume {accept_loss} now reads as zeros. Attach it again, and check its contents")
        return
    if accept:
        if disks or dry_run:
            raise InvalidArgument("--accept cannot be combined with disks or --dry-run", todo="Run it separately")
        accepted = run_on_cluster(config, accept_rescue)
        text = (
            f"accepted the rescue of {len(accepted.volumes)} volume(s) and {len(accepted.filesystems)} file system(s)"
        )
        show(message_to_dict(accepted), output, lambda out: out.print(text))
        say(
            "Now run `curve metadata backup`. Restoring a backup from before the rescue fences the attached volumes",
            err=True,
        )
        return

    def call(names: Iterable[str], *, dry_run: bool) -> mds_pb2.RescueReply:
        request = mds_pb2.RescueRequest(disks=names, dry_run=dry_run)
        return call_mds(config, lambda mds: mds.topology.Rescue(request), _TIMEOUT)

    preview = call(disks or (), dry_run=True)
    show(message_to_dict(preview), output, lambda out: _render(out, preview))
    if not disks or dry_run:
        return
    if (new := sum(not each.lost for each in preview.disks)) and not yes:
        confirm(f"Declare {new} disk(s) permanently lost? Their data can never be used again, even if they return.")
    # The IDs ensure that these are the disks that the user has seen, even if another has gone down since.
    call((str(each.id) for each in preview.disks), dry_run=False)
    say(f"{len(preview.disks)} disk(s) are declared lost. Watch the progress with `curve status`", err=True)


def _render(out: Console, reply: mds_pb2.RescueReply) -> None:
    def print_table(title: str, messages: Sequence[Any], columns: Sequence[Column]) -> None:
        if messages:
            out.print(title)
            print_trimmed(out, table(list(map(message_to_dict, messages)), columns))
            out.print()

    print_table("Lost disks:", reply.disks, DISK_COLUMNS)
    print_table("Affected volumes:", reply.volumes, VOLUME_COLUMNS)
    print_table("Affected file systems:", reply.filesystems, FILESYSTEM_COLUMNS)
    print_table("Down, but not declared lost. To declare one lost: curve rescue ID", reply.candidates, DISK_COLUMNS)
    if reply.disks:
        for line in _describe_copysets(reply):
            out.print(line)
    elif not reply.candidates:
        out.print("No disk is down or lost.")


def _describe_effect(row: dict[str, Any]) -> str:
    snapshots = row["lost_snapshots"]
    effects = {
        f"LOSES up to {format_size(row['lost_bytes'])}": row["lost_bytes"],
        f"LOSES data of {len(snapshots)} snapshot(s)": snapshots,
        "LOSES data": row["without_survivor"] and not (row["lost_bytes"] or snapshots),
        "may lack its last writes": row["with_survivor"],
        "waits for other disks": row["waiting"],
        "holds the contents of shared files": row["holds_objects"],
    }
    return "; ".join(effect for effect, applies in effects.items() if applies)


def _describe_copysets(reply: mds_pb2.RescueReply) -> Iterator[str]:
    def having(outcome: int) -> list[mds_pb2.RescuedCopyset]:
        return [each for each in reply.copysets if each.outcome == outcome]

    if not reply.copysets:
        yield "No copyset is without a quorum because of these disks."
    if reply.copysets_with_quorum:
        yield f"{reply.copysets_with_quorum} copyset(s) keep their quorum, and lose nothing."
    if rescued := having(mds_pb2.RESCUE_OUTCOME_SURVIVOR):
        yield f"{len(rescued)} copyset(s) continue from a replica on disk {_join(each.survivor for each in rescued)}:"
        yield from _describe_lag(rescued)
    if waiting := having(mds_pb2.RESCUE_OUTCOME_WAITING):
        awaited = _join(disk for each in waiting for disk in each.awaited)
        yield f"{len(waiting)} copyset(s) wait until disk {awaited} is started, or is declared lost too."
    if empty := having(mds_pb2.RESCUE_OUTCOME_NO_SURVIVOR):
        yield f"{len(empty)} copyset(s) have NO replica left. To list them, add: --output json"


def _describe_lag(rescued: Sequence[mds_pb2.RescuedCopyset]) -> Iterator[str]:
    known = [each.missing_entries for each in rescued if each.HasField("missing_entries")]
    if behind := [entries for entries in known if entries]:
        yield f"  {len(behind)} are BEHIND: one lacks at least {max(behind)} acknowledged change(s)."
    if current := known.count(0):
        yield f"  {current} had all the changes that the lost disks had reported, but may lack later ones."
    if unknown := len(rescued) - len(known):
        yield f"  For {unknown}, it is unknown how far the replica is behind."


def _join(disks: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(set(disks))))


async def accept_rescue(cluster: Cluster) -> mds_pb2.AcceptRescueReply:
    """Shut out the mounts that the rescue has ended, and then stop the reports about the rescued data."""
    # Importing the file system's client is slow, and other commands do not need it.
    from curve_storage.fs.admin import eviction

    listed = await cluster.mds.filesystems.List(filesystems_pb2.ListRequest(), timeout=_TIMEOUT)
    for filesystem in listed.filesystems:
        await eviction.evict_ended_mounts(cluster, filesystem)
    accepted: mds_pb2.AcceptRescueReply = await cluster.mds.topology.AcceptRescue(mds_pb2.Empty(), timeout=_TIMEOUT)
    return accepted
