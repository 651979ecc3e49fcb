"""Detach all volumes and unmount all file systems before a playground is stopped."""

from collections.abc import Callable

from curve_storage.errors import CurveError
from curve_storage.playground.layout import NODE, PlaygroundLayout
from curve_storage.proto import mds_pb2, volumehost_pb2
from curve_storage.rpc import holder_messages
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.volumehost_client import volume_host_stub

DETACH_TIMEOUT = 20.0
_UNMOUNT_TIMEOUT = 45.0


async def detach_all(layout: PlaygroundLayout, progress: Callable[[str], None]) -> list[str]:
    """Forcibly unmount and detach everything that the volume host serves, and return a message for each failure."""
    host = volume_host_stub(layout.host_socket)
    list_request = volumehost_pb2.ListRequest()
    try:
        attached = (await host.List(list_request, timeout=5.0)).attachments
        mounts = (await host.ListMounts(list_request, timeout=5.0)).mounts if layout.state.metaservers else ()
        for mount in mounts:
            progress(f"unmounting {mount.path}")
            unmount = volumehost_pb2.UnmountRequest(path=mount.path, force=True)
            await host.UnmountFilesystem(unmount, timeout=_UNMOUNT_TIMEOUT)
    except CurveError as error:
        return [str(error)]
    problems = []
    client = MdsClient(layout.mds_addresses, tls=layout.tls, deadline=3.0)
    try:
        for attachment in attached:
            progress(f"detaching {attachment.path}")
            try:
                request = volumehost_pb2.DetachRequest(volume_id=attachment.volume_id, force=True)
                await host.Detach(request, timeout=DETACH_TIMEOUT)
                release = mds_pb2.ReleaseVolumeRequest(
                    volume=mds_pb2.VolumeRef(id=attachment.volume_id), holder=holder_messages.for_node(NODE)
                )
                await client.namespace.ReleaseVolume(release, timeout=3.0)
            except CurveError as error:
                problems.append(f"{attachment.path}: {error}")
    finally:
        await client.close()
    return problems
