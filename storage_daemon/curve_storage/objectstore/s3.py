"""An object store in a bucket of S3 or of an S3-compatible server.

It uses the obstore library, whose options are fixed for each client. There is therefore one client for each purpose,
such as uploads with a CRC.

A *refusal* is an error that may apply to one object for ever, such as AccessDenied. Wrong credentials look the same,
but are an outage that callers should wait out. To tell the two apart, the store reads the *marker*, the object that
identifies the file system. Only if access to that is not denied too does a refusal count as permanent.

Callers retry Unavailable. A permanent refusal is therefore raised as InvalidArgument for an upload, and as Corruption
for a download. A `TransferWindow` limits the concurrent transfers in one direction. After timeouts it lowers that limit
and finally lengthens the timeout, so that transfers still complete on a slow link.
"""

import atexit
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from enum import Enum, auto
from typing import Any, Literal

import obstore
import obstore.store
from obstore.exceptions import BaseError

from curve_storage.errors import Corruption, InvalidArgument, NotFound, Unavailable
from curve_storage.objectstore.api import MARKER_NAME, copy_if_small
from curve_storage.objectstore.s3_errors import (
    FULL_CODES,
    describe,
    error_code,
    http_status,
    is_timeout,
    may_be_permanent,
    translating_errors,
)
from curve_storage.objectstore.transfers import TransferWindow
from curve_storage.objectstore.upload_progress import UploadMonitor
from curve_storage.system.native_threads import wait_for_native_threads
from curve_storage.units import MiB

atexit.register(wait_for_native_threads)

_DEFAULT_TIMEOUT = 30
_UPLOAD_UNIT = 4 * MiB
"""The upload size in bytes for whose reply the timeout is meant. A larger upload waits proportionally longer."""
_MIN_WINDOWED_BYTES = 256 * 1024
"""The size in bytes below which a download does not count against the limit on concurrent transfers.

Small downloads say little about the speed of the link, and must not wait behind large ones.
"""
_UNLIMITED = timedelta(days=1)
"""Disables the library's limit on the duration of a request. Only a lack of progress is to cause a timeout."""
REFUSAL_GRACE_SECONDS = 15.0
"""How long a refused upload is retried before it fails. A new key or policy takes some seconds to propagate."""
_MAX_TRACKED_REFUSALS = 4096
_MIN_CRC_BYTES = MiB
"""The size in bytes from which an upload is protected by a CRC, if possible, instead of the much slower SHA-256."""
_MAX_FAILED_PROBES = 3
"""How often a probe (see `_CrcSupport`) may fail with an unexpected error before the CRC is given up.

The wrong CRC itself may be the cause of such errors, in which case large uploads would otherwise never succeed.
"""
_WRONG_CRC = {"x-amz-checksum-crc64nvme": "AAAAAAAAAAE="}
_CHECKSUM_MISMATCH_CODES = frozenset({"BadDigest", "XAmzContentChecksumMismatch"})

_Purpose = Literal["general", "single_delete", "upload", "upload_with_crc", "upload_with_wrong_crc"]


class _CrcSupport(Enum):
    """What is known of whether the server verifies the CRC of an upload.

    Some servers ignore the CRC, and would store data that was corrupted on its way. The first large upload is therefore
    a *probe*, with a correct SHA-256 and a wrong CRC. Later ones omit the SHA-256 only if the server has noticed that.
    """

    UNTESTED = auto()
    """The next large upload is a probe."""
    VERIFIED = auto()
    """The server has rejected a wrong CRC."""
    UNUSABLE = auto()
    """The server ignores or refuses the CRC, or a probe is running. Only the SHA-256 is used."""


class S3Store:
    """Implements `ObjectStore` on the objects below a prefix of an S3 bucket. See `s3_options` for the options.

    Settings that are not given come from the AWS variables of the environment. Without a key, the store uses the
    workload identity or the role of the machine. When the caller changes `options`, the next request uses the new
    values.
    """

    def __init__(self, bucket: str, prefix: str, options: Mapping[str, str]) -> None:
        self.where = f"s3://{bucket}/{prefix}"
        self._bucket = bucket
        self._prefix = prefix
        self._options = options
        self._clients: dict[str, obstore.store.S3Store] = {}
        self._opened_with = dict(options)
        self._bulk_delete = True
        self._crc_support = _CrcSupport.UNTESTED
        self._failed_probes = 0
        self._uploads = TransferWindow()
        self._downloads = TransferWindow()
        self._monitor = UploadMonitor()
        self._refused_since: dict[str, float] = {}
        """For each object whose upload is being refused, the monotonic time of the first refusal."""
        with translating_errors(self.where):
            self._client()

    @property
    def _timeout(self) -> int:
        return int(self._options.get("timeout", _DEFAULT_TIMEOUT))

    def _client(self, purpose: _Purpose = "general") -> obstore.store.S3Store:
        if self._opened_with != self._options:
            self._opened_with = dict(self._options)
            self._clients.clear()
            self._crc_support = _CrcSupport.UNTESTED
            self._refused_since.clear()
        if purpose not in self._clients:
            self._clients[purpose] = self._open(purpose)
        return self._clients[purpose]

    def _open(self, purpose: _Purpose) -> obstore.store.S3Store:
        config: Any = dict(self._options)
        config.pop("timeout", None)
        client: Any = {"allow_http": True, "timeout": _UNLIMITED}
        # The library counts the time spent on sending as time without progress, so `UploadMonitor` times uploads
        # instead.
        if not purpose.startswith("upload"):
            client["read_timeout"] = timedelta(seconds=self._timeout)
        if purpose == "upload_with_crc":
            config |= {"unsigned_payload": True, "checksum_algorithm": "CRC64NVME"}
        if purpose == "upload_with_wrong_crc":
            client["default_headers"] = _WRONG_CRC
        if purpose == "single_delete":
            config["disable_bulk_delete"] = True
        if ca_bundle := config.pop("ca_bundle", ""):
            client["root_certificate"] = ca_bundle
        if proxy := config.pop("proxy", ""):
            client["proxy_url"] = proxy
            client["proxy_excludes"] = "169.254.0.0/16,fd00:ec2::/32"  # the credential services of the machine
        if key_id := config.pop("kms_key_id", ""):
            config["sse_kms_key_id"] = key_id
        if config.pop("addressing_style", "path") == "virtual":
            config["virtual_hosted_style_request"] = True
            scheme, _, host = config.get("endpoint", "").partition("://")
            if host and not host.startswith(f"{self._bucket}."):  # The library uses an endpoint as it is.
                config["endpoint"] = f"{scheme}://{self._bucket}.{host}"
        try:
            return obstore.store.S3Store(
                self._bucket,
                prefix=self._prefix,
                config=config,
                client_options=client,
                # Callers retry further, and report why they wait.
                retry_config={"max_retries": 2, "retry_timeout": timedelta(seconds=10)},
            )
        except ValueError as error:
            raise Unavailable(f"the S3 options are invalid: {describe(error)}", where=self.where) from error

    async def prepare(self) -> None:
        """Do nothing, because S3 prefixes need not be created."""

    async def put(self, name: str, data: bytes | memoryview) -> None:
        with translating_errors(self.where, writing=True):
            try:
                if len(data) < _MIN_CRC_BYTES or not await self._try_upload_with_crc(name, data):
                    await self._upload("upload", name, data)
            except BaseError as error:
                # An error that is raised again here becomes Unavailable or NoSpace. That is always so for the marker,
                # because its refusal concerns the whole store.
                if name == MARKER_NAME or not may_be_permanent(error) or not await self._stays_refused(name, error):
                    raise
                raise InvalidArgument(
                    f"the S3 server refuses to store this object: {describe(error)}",
                    where=f"{self.where}/{name}",
                    todo="Check the bucket's policy and encryption settings, and the size limit of any proxy",
                ) from error
        self._refused_since.pop(name, None)

    async def _try_upload_with_crc(self, name: str, data: bytes | memoryview) -> bool:
        """Upload an object with a CRC, or as a probe, and return whether the object was stored."""
        if self._crc_support is _CrcSupport.UNUSABLE:
            return False
        is_probe = self._crc_support is _CrcSupport.UNTESTED
        if is_probe:
            # Concurrent uploads must not probe too. This is also the result if the server ignores the wrong CRC.
            self._crc_support = _CrcSupport.UNUSABLE
        try:
            await self._upload("upload_with_wrong_crc" if is_probe else "upload_with_crc", name, data)
        except BaseException as error:
            if error_code(error) in _CHECKSUM_MISMATCH_CODES:
                self._crc_support = _CrcSupport.VERIFIED
                return False
            # The server may not know this CRC, or a bucket policy may require signed payloads.
            if http_status(error) in (400, 403, 501) and error_code(error) not in FULL_CODES:
                self._crc_support = _CrcSupport.UNUSABLE
                return False
            if is_probe:
                self._failed_probes += 1
                if self._failed_probes < _MAX_FAILED_PROBES:
                    self._crc_support = _CrcSupport.UNTESTED
            raise
        return True

    async def _upload(self, purpose: _Purpose, name: str, data: bytes | memoryview) -> None:
        async def upload(reply_timeout: float) -> None:
            try:
                async with self._monitor.watch(self._timeout, reply_timeout):
                    await obstore.put_async(self._client(purpose), name, data, use_multipart=False)
            except TimeoutError:
                raise TimeoutError(
                    f"an upload of {len(data)} bytes timed out: it made no progress for at least {self._timeout} s"
                ) from None

        await self._uploads.run(upload, self._timeout * max(1, len(data) / _UPLOAD_UNIT))

    async def _stays_refused(self, name: str, error: BaseError) -> bool:
        """Return whether S3 has refused this upload for REFUSAL_GRACE_SECONDS, despite valid credentials."""
        since = self._refused_since.pop(name, time.monotonic())
        await self._check_credentials(error)  # If this raises, the grace period starts again.
        if len(self._refused_since) >= _MAX_TRACKED_REFUSALS:
            self._refused_since.clear()
        self._refused_since[name] = since
        return time.monotonic() - since >= REFUSAL_GRACE_SECONDS

    async def _check_credentials(self, error: BaseError) -> None:
        """After an AccessDenied error, test whether the whole bucket is inaccessible, and raise that error if it is.

        That points to bad credentials, which can be replaced, rather than to a problem with one object.
        """
        if error_code(error) == "AccessDenied":
            with suppress(NotFound):
                await self._get_range(MARKER_NAME, 0, 1)

    async def get(self, name: str, offset: int, length: int) -> bytes | memoryview:
        with translating_errors(self.where):
            try:
                if length < _MIN_WINDOWED_BYTES:
                    return await self._get_range(name, offset, length)
                return await self._downloads.run(lambda _: self._get_range(name, offset, length), self._timeout)
            except BaseError as error:
                if not may_be_permanent(error):
                    raise
                await self._check_credentials(error)
            try:  # Access may have been restored between the two requests.
                return await self._get_range(name, offset, length)
            except BaseError as error:
                if not may_be_permanent(error):
                    raise
                raise Corruption(
                    f"the S3 server refuses to read this object ({error_code(error)})",
                    where=f"{self.where}/{name}",
                    todo="Check the object's storage class, encryption key and access policy",
                ) from error

    async def _get_range(self, name: str, offset: int, length: int) -> bytes | memoryview:
        try:
            data = await obstore.get_range_async(self._client(), name, start=offset, length=length)
            return copy_if_small(memoryview(data))
        except FileNotFoundError as error:
            if "NoSuchBucket" in str(error):
                raise
            raise NotFound("there is no such object", where=f"{self.where}/{name}") from None
        except BaseError as error:
            # The object ends before `offset`.
            if http_status(error) == 416:
                return b""
            if is_timeout(error):
                raise TimeoutError(describe(error)) from error
            raise

    async def delete(self, names: list[str]) -> None:
        with translating_errors(self.where):
            await self._delete(names)

    async def _delete(self, names: list[str]) -> None:
        if self._bulk_delete:
            try:
                await obstore.delete_async(self._client(), names)
                return
            except (BaseError, FileNotFoundError) as error:
                # Servers that lack or forbid bulk deletion answer with one of these. Try the objects one by one.
                if http_status(error) not in (400, 403, 404, 405, 501):
                    raise
        client = self._client("single_delete")
        for name in names:
            try:
                await obstore.delete_async(client, name)
            except FileNotFoundError as error:
                if "NoSuchBucket" in str(error):
                    raise
        self._bulk_delete = False  # The server refuses DeleteObjects, but accepts DeleteObject.

    async def listing(self, after: str, directory: str = "") -> list[tuple[str, int]]:
        with translating_errors(self.where):
            async for found in obstore.list(self._client(), directory or None, offset=after or None, chunk_size=1000):
                # With versioning, some servers include names that do not follow `after`.
                if page := [(each["path"], each["size"]) for each in found if each["path"] > after]:
                    return page
        return []

    async def space(self) -> None:
        """Return None, because the S3 API does not report a bucket's capacity."""

    async def clear(self) -> None:
        with translating_errors(self.where):
            async for found in obstore.list(self._client(), chunk_size=1000):
                await self._delete([each["path"] for each in found])
