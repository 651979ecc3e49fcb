"""Find the pool, chunkserver or mount that a command line argument identifies by its ID or by a name.

A `ChunkServer` message also describes a metaserver. Its `admin` is the state that an administrator has given it.
"""

from collections.abc import Sequence

from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.proto import filesystems_pb2, mds_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.untrusted import shell_word


def only_match[T](text: str, matches: Sequence[tuple[str, T]], *, kind: str, listing: str) -> T:
    """Return the one object that the argument `text` matches.

    Args:
        text: The argument.
        matches: Each matching object, after a description that begins with its ID.
        kind: What the objects are, such as "pool".
        listing: The command that lists them.

    Raises:
        NotFound: Nothing matches.
        InvalidArgument: Several objects match.
    """
    if not matches:
        raise NotFound(f"no {kind} matches {text!r}", todo=f"List them: {listing}")
    if len(matches) > 1:
        raise InvalidArgument(
            f"{text!r} is ambiguous: it matches {', '.join(description for description, _ in matches)}",
            todo="Specify one of these IDs",
        )
    return matches[0][1]


async def find_pool(client: MdsClient, text: str) -> mds_pb2.Pool:
    """Return the pool with this name, or else the one with this ID."""
    pools: Sequence[mds_pb2.Pool] = (await client.topology.ListPools(mds_pb2.Empty())).pools
    found = [each for each in pools if each.name == text] or [each for each in pools if str(each.id) == text]
    return only_match(text, [(str(each.id), each) for each in found], kind="pool", listing="curve pool list")


async def find_chunkserver(client: MdsClient, text: str) -> mds_pb2.ChunkServer:
    """Return the chunkserver or metaserver with this ID or address, or the only one on the server with this name.

    A number is always an ID. A retired daemon is found only by its ID, because its successor may have the same names.
    """
    reply: mds_pb2.ListChunkServersReply = await client.topology.ListChunkServers(mds_pb2.ListChunkServersRequest())
    if text.isdecimal():
        found = [each for each in reply.chunkservers if int(text) in (each.id, *each.process_ids)]
    else:
        in_use = (each for each in reply.chunkservers if each.admin != mds_pb2.ADMIN_STATE_RETIRED)
        found = [each for each in in_use if text and text in (each.address, each.server)]
    matches = [(f"{each.id} ({daemon_kind(each)} at {each.address or 'no address'})", each) for each in found]
    return only_match(text, matches, kind="chunkserver or metaserver", listing="curve chunkserver list")


def find_mount(filesystem: filesystems_pb2.Filesystem, text: str) -> filesystems_pb2.Mount:
    """Return the mount with this hexadecimal ID or NODE:PATH, or the only one on the node with this name."""
    matches = [
        (f"{each.id:016x} ({each.path})", each)
        for each in filesystem.mounts
        if text in (f"{each.id:016x}", each.node, f"{each.node}:{each.path}")
    ]
    return only_match(
        text, matches, kind=f"mount of {filesystem.name}", listing=f"curve fs mounts {shell_word(filesystem.name)}"
    )


def daemon_kind(daemon: mds_pb2.ChunkServer) -> str:
    """Return "chunkserver" or "metaserver"."""
    return "metaserver" if daemon.kind == mds_pb2.POOL_KIND_META else "chunkserver"
