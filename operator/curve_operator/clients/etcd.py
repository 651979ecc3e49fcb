"""A client for the etcd members of a cluster, addressed by pod IP: status queries and membership changes."""

import asyncio
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import grpc
from aetcd import rpc
from grpc import aio

from curve_kube.objects.core import Secret
from curve_operator import names
from curve_operator.kube.secrets import data
from curve_operator.model.actions import ChangeEtcd
from curve_operator.model.etcd_status import FORCED_PORT, NO_ETCD, EtcdView, MemberStatus, ReportedMember
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.settings import ClusterSettings
from curve_storage.coordination.model import ROLLED_BACK_KEY
from curve_storage.errors import Unavailable
from curve_storage.system.network import join_address
from curve_storage.telemetry import logs

log = logs.get("curve_operator.clients.etcd")

STATUS_TIMEOUT = 2.0
CHANGE_TIMEOUT = 10.0
DEFRAGMENT_TIMEOUT = 120.0
PREMATURE_CHANGE_ERRORS = ("unhealthy cluster", "in sync with leader", "not enough started members", "not leader")
"""Substrings of the errors with which etcd rejects a membership change that may succeed a little later.

For example, members must have been connected for five seconds, and a learner must have caught up.
"""


class _Reply(NamedTuple):
    """One etcd member's replies to the Status, MemberList and Alarm requests.

    `members` is empty if the member is a learner, which does not serve MemberList, or if it knows no leader.
    """

    address: str
    status: Any
    members: Any
    alarms: Any


async def fetch_status(
    settings: ClusterSettings, observed: ObservedCluster, members: list[str], *, is_forced: bool = False
) -> EtcdView:
    """Query the pods of the given members and return etcd's status. Failures are reported in its `error` field.

    `is_forced` says that etcd has lost its majority, and that the one member in `members` is being restarted with
    `--force-new-cluster` (see `etcd.rescue`). It then listens on FORCED_PORT, and the result's `is_marked` says whether
    `_mark_rolled_back` has been completed.
    """
    hosts = {name: pod.status.pod_ip for name in members for pod in observed.pods_of(name)}
    port = FORCED_PORT if is_forced else settings.etcd.client_port
    addresses_by_member = {name: join_address(host, port) for name, host in hosts.items() if host}
    if not addresses_by_member or not _secret(settings, observed):
        return NO_ETCD
    found = await asyncio.gather(
        *(_query_member(settings, observed, address) for address in addresses_by_member.values())
    )
    replies = {name: reply for name, reply in zip(addresses_by_member, found, strict=True) if isinstance(reply, _Reply)}
    # The member list is read linearizably, so a single reply that contains it proves that a quorum exists.
    if not any(reply.members for reply in replies.values()):
        return EtcdView(
            error=next((each for each in found if isinstance(each, str)), "no quorum of members is responding"),
            applied={name: reply.status.raftAppliedIndex for name, reply in replies.items()},
        )
    view = _view(settings, replies)
    if not is_forced or not view.statuses:
        return view
    try:
        async with _channel(settings, observed, addresses_by_member[members[0]]) as channel:
            request = rpc.RangeRequest(key=_rolled_back_key(settings))
            has_key = (await rpc.KVStub(channel).Range(request, timeout=STATUS_TIMEOUT)).kvs
            return replace(view, is_marked=bool(has_key) and not await _list_leases(channel))
    except aio.AioRpcError as error:
        return EtcdView(error=error.details() or error.code().name)


def _rolled_back_key(settings: ClusterSettings) -> bytes:
    prefix = settings.mds.pods.config.get("etcd", {}).get("prefix", "")
    return str(prefix).encode() + ROLLED_BACK_KEY


async def _list_leases(channel: aio.Channel) -> list[int]:
    reply = await rpc.LeaseStub(channel).LeaseLeases(rpc.LeaseLeasesRequest(), timeout=STATUS_TIMEOUT)
    return [each.ID for each in reply.leases]


async def _mark_rolled_back(settings: ClusterSettings, channel: aio.Channel) -> None:
    """Record that etcd may have lost acknowledged changes, because it was restarted from a single member.

    The key makes the next MDS leader restore the metadata from the disks. Revoking the leases deposes all leaders.
    """
    await rpc.KVStub(channel).Put(rpc.PutRequest(key=_rolled_back_key(settings)), timeout=CHANGE_TIMEOUT)
    for lease in await _list_leases(channel):
        try:
            await rpc.LeaseStub(channel).LeaseRevoke(rpc.LeaseRevokeRequest(ID=lease), timeout=CHANGE_TIMEOUT)
        except aio.AioRpcError as error:
            # The lease may have expired meanwhile.
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise


def _view(settings: ClusterSettings, replies: Mapping[str, _Reply]) -> EtcdView:
    """Combine the replies of the etcd members into one status of the etcd cluster.

    A pod may be running on the directory of another cluster or another member. Its reply is ignored.
    """
    voters = [reply for reply in replies.values() if reply.members]
    # The cluster is the one that most voters report, and the voter that has applied most has its newest member list.
    ((cluster, _),) = Counter(reply.status.header.cluster_id for reply in voters).most_common(1)
    ours = [reply for reply in voters if reply.status.header.cluster_id == cluster]
    newest = max(ours, key=lambda reply: int(reply.status.raftAppliedIndex))
    members = []
    statuses = {}
    for each in newest.members:
        name = each.name or member_name_from_host(str(urlsplit(each.peerURLs[0]).hostname))
        if not name.startswith(f"{settings.etcd_service}-"):
            return EtcdView(error=f"etcd member {name} was added manually: remove it with etcdctl")
        members.append(ReportedMember(each.ID, name, each.isLearner, bool(each.clientURLs)))
        if reply := replies.get(name):
            status = reply.status
            # A member counts as responding only if its pod runs as that very member and knows a leader.
            if (status.header.cluster_id, status.header.member_id) == (cluster, each.ID) and status.leader:
                statuses[name] = MemberStatus(
                    reply.address, status.leader == each.ID, status.dbSize, status.dbSizeInUse
                )
    alarms = tuple((each.memberID, each.alarm) for each in newest.alarms)
    return EtcdView(members=tuple(members), statuses=statuses, alarms=alarms)


def member_name_from_host(host: str) -> str:
    """Derive a member's name from its host name. etcd learns the name only when the member first starts."""
    return host.partition(".")[0].removesuffix("-0")


async def _query_member(settings: ClusterSettings, observed: ObservedCluster, address: str) -> _Reply | str:
    """Query one member and return its replies, or an error message."""
    try:
        async with _channel(settings, observed, address) as channel:
            maintenance = rpc.MaintenanceStub(channel)
            status = await maintenance.Status(rpc.StatusRequest(), timeout=STATUS_TIMEOUT)
            if status.isLearner or not status.leader:
                return _Reply(address, status, (), ())
            request = rpc.MemberListRequest(linearizable=True)
            listed = await rpc.ClusterStub(channel).MemberList(request, timeout=STATUS_TIMEOUT)
            alarms = ()
            # Listing alarms is a Raft write, so do it only if the member reports errors.
            if status.errors:
                alarms = (await maintenance.Alarm(rpc.AlarmRequest(), timeout=STATUS_TIMEOUT)).alarms
            return _Reply(address, status, listed.members, alarms)
    except aio.AioRpcError as error:
        return f"{address}: {error.code().name.lower().replace('_', ' ')}"


async def apply_change(settings: ClusterSettings, observed: ObservedCluster, action: ChangeEtcd) -> bool:
    """Apply a change to etcd. Return False if etcd rejects it as premature.

    Raises:
        Unavailable: The request failed. The next status query shows whether it took effect.
    """
    view = observed.etcd
    addresses = [action.address]
    if action.step in ("add", "remove"):
        # Try the other voters too. After a late error from a peer's previous address, a member keeps treating that peer
        # as disconnected and rejects the change.
        voters = [each.name for each in view.members if not each.learner and each.name != action.member]
        addresses += [view.statuses[name].address for name in voters if name in view.statuses]
    for address in dict.fromkeys(addresses):
        if await _send_change(settings, observed, action, address):
            return True
    return False


async def _send_change(settings: ClusterSettings, observed: ObservedCluster, action: ChangeEtcd, address: str) -> bool:
    """Send a change to the member at `address`. Return False if it is rejected as premature."""
    try:
        async with _channel(settings, observed, address) as channel:
            if action.step == "mark":
                await _mark_rolled_back(settings, channel)
                return True
            cluster = rpc.ClusterStub(channel)
            maintenance = rpc.MaintenanceStub(channel)
            member_id = action.id
            disarm = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=member_id, alarm=action.alarm)
            url = settings.etcd_url(action.member, settings.etcd.peer_port)
            call, request = {
                "add": (cluster.MemberAdd, rpc.MemberAddRequest(peerURLs=[url], isLearner=True)),
                "promote": (cluster.MemberPromote, rpc.MemberPromoteRequest(ID=member_id)),
                "remove": (cluster.MemberRemove, rpc.MemberRemoveRequest(ID=member_id)),
                "elect": (maintenance.MoveLeader, rpc.MoveLeaderRequest(targetID=member_id)),
                "defragment": (maintenance.Defragment, rpc.DefragmentRequest()),
                "disarm": (maintenance.Alarm, disarm),
            }[action.step]
            await call(request, timeout=DEFRAGMENT_TIMEOUT if action.step == "defragment" else CHANGE_TIMEOUT)
    except aio.AioRpcError as error:
        details = error.details() or error.code().name
        if not any(words in details for words in PREMATURE_CHANGE_ERRORS):
            raise Unavailable(details, where=f"etcd {address}") from error
        log.info(
            "etcd is not ready for the change yet; will retry", step=action.step, member=action.member, answer=details
        )
        return False
    return True


def _secret(settings: ClusterSettings, observed: ObservedCluster) -> Secret | None:
    return observed.get(Secret, settings.tls_secret(names.ETCD_CLIENT))


def _channel(settings: ClusterSettings, observed: ObservedCluster, address: str) -> aio.Channel:
    # Connect directly and afresh, without the reconnection backoff of other channels. gRPC must not repeat a change.
    options = [("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0), ("grpc.use_local_subchannel_pool", 1)]
    files = (data(_secret(settings, observed), name) for name in ("ca.crt", "tls.key", "tls.crt"))
    # Members are reached by IP address. "localhost" is a name that every member's certificate contains.
    named = [*options, ("grpc.ssl_target_name_override", "localhost")]
    return aio.secure_channel(address, grpc.ssl_channel_credentials(*files), options=named)
