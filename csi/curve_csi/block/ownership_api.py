"""The HTTP API through which a pod takes write ownership of a shared block volume.

A pod calls the node plugin of its own node with a service account token, which Kubernetes binds to the pod's UID. It
may acquire exactly those devices that the kubelet has published to that UID for writing. It therefore needs neither a
certificate of the storage cluster nor any permission in Kubernetes.

Every pod can reach this port, and a database's failover waits for it. Only the API server can verify a token, so the
requests queue for it. Each pod that has a block device on this node has its own queue, and all other callers share one.
A connection carries one small request, because pipelined requests and bodies would let any pod keep the event loop from
answering the probes.

A shared volume is attached to several nodes, but the storage accepts the writes of only one, its *owner*. To *acquire*
the volume makes this node the owner and fences the previous one.
"""

import asyncio
import base64
import json
import os
import re
import time
from functools import partial
from http import HTTPStatus

from aiohttp import web

from curve_csi.host import mounts
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_kube.client import KubeClient
from curve_kube.objects.access import TokenReview
from curve_kube.objects.decoding import from_manifest
from curve_storage.aio.fair_queue import FairQueue
from curve_storage.errors import (
    CurveError,
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from curve_storage.proto import volumehost_pb2 as host
from curve_storage.system import mountinfo
from curve_storage.system.http_options import SERVER_OPTIONS
from curve_storage.system.listener import MAX_CONNECTIONS, Listener, serve_protocol
from curve_storage.telemetry import logs

_POD_UID = "authentication.kubernetes.io/pod-uid"
_MAX_CONCURRENT_REVIEWS = 4
"""Limits the load that unauthenticated callers can put on the API server."""
_MAX_REQUEST_BYTES = 16 * 1024
_PATH = re.compile(r"/v1/devices/([0-9]{1,4}):([0-9]{1,7})/acquire")
_POD_CACHE_SECONDS = 1.0
"""How long the list of pods with block devices is reused, because it comes from the whole mount table."""
_STATUSES = (
    (InvalidArgument, HTTPStatus.BAD_REQUEST),
    (Unauthenticated, HTTPStatus.UNAUTHORIZED),
    (PermissionDenied, HTTPStatus.FORBIDDEN),
    (FailedPrecondition, HTTPStatus.CONFLICT),
)
log = logs.get("curve_csi.block.ownership")


class OwnershipApi:
    """The HTTP API through which a pod becomes the writer of a block volume that is shared between nodes.

    It serves `POST /v1/devices/MAJOR:MINOR/acquire`. The pod's service account token must have been issued for
    `audience`.
    """

    def __init__(self, volumes: VolumeHostClient, kube: KubeClient, audience: str) -> None:
        self._host = volumes
        self._kube = kube
        self._audience = audience
        self._reviews = FairQueue(slots=_MAX_CONCURRENT_REVIEWS, max_requests=MAX_CONNECTIONS)
        # A request whose caller has gone is cancelled, because it must not take the volume from a later owner.
        server = web.Server(self._answer, handler_cancellation=True, **SERVER_OPTIONS)
        self._listener = Listener(partial(serve_protocol, server, _MAX_REQUEST_BYTES))
        self._pods: set[str] = set()
        self._pods_read_at = float("-inf")

    def start(self, host: str, port: int) -> int:
        """Start listening and return the bound port. Raises OSError if the address cannot be used."""
        return self._listener.start(host, port)

    async def stop(self) -> None:
        await self._listener.stop()

    async def serve(self, port: int) -> None:
        """Listen on all addresses until cancelled."""
        try:
            self.start("", port)
            await asyncio.Event().wait()
        except OSError as error:
            log.error("failed to listen for ownership requests; pods cannot acquire volumes", reason=str(error))
        finally:
            await self.stop()

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        try:
            await self._acquire(request)
            response = web.Response(text="acquired\n")
        except CurveError as error:
            statuses = (code for kind, code in _STATUSES if isinstance(error, kind))
            response = web.Response(status=next(statuses, HTTPStatus.SERVICE_UNAVAILABLE), text=f"{error}\n")
        response.force_close()
        return response

    async def _acquire(self, request: web.BaseRequest) -> None:
        device = _parse_device(request)
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        token = token.strip() if scheme.lower() == "bearer" else ""
        claimed = _claimed_pod(token)
        if not claimed:
            raise self._invalid_token()
        # The token has not been verified yet, so the pod that it names only selects the queue. The address is part of
        # the key, so that a forged token from elsewhere cannot fill the queue of the real pod.
        caller = f"pod {claimed} at {request.remote}" if claimed in self._pods_with_devices() else ""
        if caller:
            # Count the connection toward this caller's share of the listener, instead of that of its address.
            self._listener.assign(request.transport, caller)
        async with self._reviews.turn(caller):
            pod = await self._authenticate(token)
            attachment = await self._authorize(pod, device)
        await self._host.acquire(attachment.volume_id)
        log.info("a pod acquired a shared volume", pod=pod, volume=attachment.volume_id)

    def _pods_with_devices(self) -> set[str]:
        """Return the UIDs of the pods to which a raw block device is published on this node."""
        if time.monotonic() - self._pods_read_at >= _POD_CACHE_SECONDS:
            self._pods = {mounts.pod_of(str(each.target)) for each in mountinfo.mounts()}
            self._pods_read_at = time.monotonic()
        return self._pods

    async def _authenticate(self, token: str) -> str:
        """Return the UID of the pod that a token belongs to."""
        review = {"spec": {"token": token, "audiences": [self._audience]}}
        try:
            status = from_manifest(TokenReview, await self._kube.create(TokenReview, review)).status
        except CurveError as error:
            raise Unavailable(f"cannot verify the pod's token: {error.what}", todo=error.todo) from error
        pods = status.user.extra.get(_POD_UID)
        if status.authenticated and self._audience in status.audiences and pods:
            return pods[0]
        raise self._invalid_token()

    def _invalid_token(self) -> Unauthenticated:
        return Unauthenticated(
            "cannot acquire the volume: the request has no valid token of a pod",
            todo=f"Send a projected service account token with the audience {self._audience} as a bearer token",
        )

    async def _authorize(self, pod: str, device: int) -> host.Attachment:
        """Return the attachment with this device number, provided that the pod may write to it."""
        for attachment in await self._host.attachments():
            if mounts.is_block(attachment.device) and mounts.device_number(attachment.device) == device:
                binds = mounts.binds_of_device(attachment.device)
                own = [each for each in binds if mounts.pod_of(str(each.target)) == pod]
                # The kubelet binds the device at two paths for each pod. A read-only bind at either of them denies
                # access.
                if own and not any(each.read_only for each in own):
                    return attachment
        raise PermissionDenied(
            "cannot acquire the volume: the device is not a writable Curve volume of this pod",
            todo="Pass the numbers of one of the pod's volumeDevices",
        )


def _claimed_pod(token: str) -> str:
    """Return the UID of the pod that a service account token names, or "". The signature is not verified."""
    try:
        claims = json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))
        return str(claims["kubernetes.io"]["pod"]["uid"])
    except ValueError, LookupError, TypeError, RecursionError:
        return ""


def _parse_device(request: web.BaseRequest) -> int:
    """Return the device number in the path of a request. Raises InvalidArgument."""
    if request.method != "POST" or (match := _PATH.fullmatch(request.path)) is None:
        raise InvalidArgument(
            "cannot acquire the volume: the request must be POST /v1/devices/MAJOR:MINOR/acquire",
            todo="Use the output of `stat -c %Hr:%Lr DEVICE`",
        )
    return os.makedev(int(match[1]), int(match[2]))
