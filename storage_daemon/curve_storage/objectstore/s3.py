"""Objects in a bucket of S3, or of a server that speaks its protocol."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import obstore
import obstore.store
from obstore.exceptions import BaseError

from curve_storage.errors import Corruption, NoSpace, NotFound, Unavailable
from curve_storage.objectstore.api import MARK

_SAID = 400
"""Characters of the library's message that are passed on."""
_NO_CREDENTIALS = {
    "/latest/api/token": "none were given, and no role of this machine could be fetched",
    "/latest/meta-data/iam/": "none were given, and this machine has no role",
    "Missing AccessKeyId": "the secret key was given without its id",
    "Missing SecretAccessKey": "the id of a key was given without its secret",
}
"""By words of the library, which asks the cloud's metadata service when it has no key."""
_FULL_CODES = frozenset({"QuotaExceeded", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded", "InsufficientStorage"})
_UNREADABLE_CODES = frozenset(
    {
        "AccessDenied",
        "InvalidObjectState",
        "KMS.DisabledException",
        "KMS.NotFoundException",
        "KMS.KMSInvalidStateException",
    }
)
"""Error codes of a read that can concern either one object or the whole bucket."""


def _error_code(error: BaseException) -> str:
    """Return the S3 error code in the server's response, or an empty string."""
    match = re.search(r"<Code>([\w.]+)</Code>", str(error))
    return match[1] if match else ""


def _describe(error: BaseException) -> str:
    """Return the library's message, followed by the innermost cause of a transport error."""
    summary, _, details = str(error).partition("Debug source:")
    message = " ".join(summary.split())[:_SAID]
    if "TimedOut" in details:
        return f"{message}: the request timed out"
    if certificate := re.search(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)", details):
        return f"{message}: the server's TLS certificate was rejected ({certificate[1]})"
    causes = re.findall(r'(?:message|error): "([^"]+)"', details)
    return f"{message}: {causes[-1][:_SAID]}" if causes and causes[-1] not in message else message


class S3Store:
    """Implements api.ObjectStore. options: endpoint, region, access_key_id, secret_access_key; what is missing is taken
    from the AWS variables of the environment, or from the machine's role. When their owner changes them, the next
    request uses the new ones."""

    def __init__(self, bucket: str, prefix: str, options: Mapping[str, str]) -> None:
        self.where = f"s3://{bucket}/{prefix}"
        self._bucket, self._prefix, self._options = bucket, prefix, options
        self._bulk_delete = True
        with self._errors():
            self._open()

    def _open(self) -> None:
        config: Any = dict(self._options)
        overrides: Any = {} if self._bulk_delete else {"disable_bulk_delete": "true"}
        self._opened = obstore.store.S3Store(
            self._bucket,
            prefix=self._prefix,
            config=config | overrides,
            client_options={"allow_http": True},
            retry_config={"max_retries": 2, "retry_timeout": timedelta(seconds=10)},  # callers go on, and say why
        )
        self._opened_with = config

    @property
    def _store(self) -> obstore.store.S3Store:
        if self._opened_with != self._options:
            self._open()
        return self._opened

    async def prepare(self) -> None:
        """A prefix need not be made."""

    async def put(self, name: str, data: bytes | memoryview) -> None:
        with self._errors(writing=True):
            await obstore.put_async(self._store, name, data, use_multipart=False)

    async def get(self, name: str, offset: int, length: int) -> bytes:
        with self._errors():
            try:
                return await self._get_range(name, offset, length)
            except BaseError as error:
                if name == MARK or _error_code(error) not in _UNREADABLE_CODES:
                    raise
            # If the marker is refused too, the credentials or the bucket are at fault, and the caller must wait.
            # Otherwise read the object again, because access may have been restored between the two requests.
            with suppress(NotFound):
                await self._get_range(MARK, 0, 1)
            try:
                return await self._get_range(name, offset, length)
            except BaseError as error:
                if (code := _error_code(error)) not in _UNREADABLE_CODES:
                    raise
                raise Corruption(
                    f"the S3 server refuses to read this object ({code})",
                    where=f"{self.where}/{name}",
                    todo="Check the object's storage class, encryption key and access policy",
                ) from error

    async def _get_range(self, name: str, offset: int, length: int) -> bytes:
        try:
            return bytes(await obstore.get_range_async(self._store, name, start=offset, length=length))
        except FileNotFoundError as error:
            if "NoSuchBucket" in str(error):
                raise
            raise NotFound("there is no such object", where=f"{self.where}/{name}") from None
        except BaseError as error:
            if "status code: 416" in str(error):  # it ends before `offset`
                return b""
            raise

    async def delete(self, names: list[str]) -> None:
        with self._errors():
            await self._delete(names)

    async def _delete(self, names: list[str]) -> None:
        try:
            await obstore.delete_async(self._store, names)
        except BaseError as error:
            if not self._bulk_delete or _error_code(error) not in ("NotImplemented", "MethodNotAllowed"):
                raise
            self._bulk_delete = False  # The server does not implement DeleteObjects.
            self._open()
            await obstore.delete_async(self._store, names)

    async def listing(self, after: str) -> list[tuple[str, int]]:
        with self._errors():
            async for found in obstore.list(self._store, offset=after or None, chunk_size=1000):
                return [(each["path"], each["size"]) for each in found]
        return []

    async def clear(self) -> None:
        with self._errors():
            async for found in obstore.list(self._store, chunk_size=1000):
                with suppress(FileNotFoundError):
                    await self._delete([each["path"] for each in found])

    @contextmanager
    def _errors(self, *, writing: bool = False) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError) as error:
            said = _describe(error)
            code = _error_code(error)
            if writing and (code in _FULL_CODES or "status code: 507" in said):
                raise NoSpace(
                    f"the bucket is full ({code or 'HTTP 507'})",
                    where=self.where,
                    todo="Delete files, or raise the quota of the bucket",
                ) from error
            if lack := next((why for words, why in _NO_CREDENTIALS.items() if words in said), None):
                raise Unavailable(
                    f"there are no credentials for the store: {lack}",
                    where=self.where,
                    todo="Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; for a CurveFilesystem, name a Secret with "
                    "them in spec.s3.secretRef",
                ) from error
            raise Unavailable(
                f"the store cannot be used: {said}",
                where=self.where,
                todo="Check endpoint, bucket and credentials, and that this machine reaches the server",
            ) from error
