"""List and copy the earlier versions of the objects in a versioned S3 bucket.

The S3 library that `objectstore.s3` uses cannot list versions. This module therefore sends and signs its requests,
ListObjectVersions and CopyObject, itself (AWS Signature Version 4). It needs an access key for that, and cannot use a
workload identity.
"""

import asyncio
import hashlib
import hmac
import ssl
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import quote, unquote_plus, urlsplit
from xml.etree import ElementTree

import aiohttp

from curve_storage.errors import InvalidArgument, PermissionDenied, Unavailable

_EMPTY_BODY_HASH = hashlib.sha256().hexdigest()
_RETRY_PAUSES = (1.0, 4.0, 15.0, 0.0)
"""The seconds to wait after each attempt at a request."""
_DEFAULT_TIMEOUT = 300
_MAX_MESSAGE_LENGTH = 200


@dataclass(frozen=True)
class Version:
    """One version of an object, or the marker of its deletion.

    Attributes:
        id: Identifies the version. It is "null" for one that was written while the bucket had no versioning.
        content: Its ETag and size, which are equal only for equal data. It is None for the marker of a deletion.
    """

    name: str
    id: str
    written: datetime
    is_current: bool
    content: tuple[str, str] | None


class VersionedBucket:
    """The objects below the location `s3://BUCKET[/PATH]`. See `s3_options` for the options.

    Args:
        page_size: The most versions that one request lists.
    """

    def __init__(
        self, session: aiohttp.ClientSession, location: str, options: Mapping[str, str], page_size: int = 1000
    ) -> None:
        self._bucket, _, path = location.removeprefix("s3://").partition("/")
        if not (location.startswith("s3://") and self._bucket):
            raise InvalidArgument(f"{location!r} is not an S3 location", todo="Use s3://BUCKET or s3://BUCKET/PATH")
        if not (options.get("access_key_id") and options.get("secret_access_key")):
            raise InvalidArgument(
                "cannot read the bucket's versions: there is no access key",
                where=location,
                todo="Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and AWS_SESSION_TOKEN if they are temporary",
            )
        self.where = location
        self._session = session
        self._options = options
        self._page_size = page_size
        self._prefix = f"{path.strip('/')}/".lstrip("/")
        self._region = options.get("region") or "us-east-1"
        scheme, _, host = (options.get("endpoint") or f"https://s3.{self._region}.amazonaws.com").partition("://")
        is_virtual = options.get("addressing_style") == "virtual"
        if is_virtual and not host.startswith(f"{self._bucket}."):
            host = f"{self._bucket}.{host}"
        self._base = f"{scheme}://{host.rstrip('/')}" + ("" if is_virtual else f"/{self._bucket}")
        self._tls = ssl.create_default_context(cadata=options.get("ca_bundle"))

    async def list_objects(self, start: str) -> AsyncIterator[list[Version]]:
        """Yield the versions of each object whose name begins with `start`."""
        query = {
            "versions": "",
            "prefix": self._prefix + start,
            "max-keys": str(self._page_size),
            "encoding-type": "url",
        }
        by_name: dict[str, list[Version]] = {}
        while True:
            page = await self._request("GET", "", query, {})
            is_encoded = page.findtext("{*}EncodingType") == "url"
            elements = (*page.iterfind("{*}Version"), *page.iterfind("{*}DeleteMarker"))
            versions = [self._parse(element, is_encoded=is_encoded) for element in elements]
            for version in versions:
                by_name.setdefault(version.name, []).append(version)
            is_truncated = page.findtext("{*}IsTruncated") == "true"
            # Hold back the objects on this page unless it is the last, because their versions may continue on the next.
            incomplete = {each.name for each in versions if is_truncated}
            for name in sorted(by_name.keys() - incomplete):
                yield by_name.pop(name)
            if not is_truncated:
                return
            key = page.findtext("{*}NextKeyMarker", "")
            markers = {"key-marker": unquote_plus(key) if is_encoded else key}
            markers["version-id-marker"] = page.findtext("{*}NextVersionIdMarker", "")
            # The same markers as in the last request would make this loop run forever.
            if markers.items() <= query.items():
                raise Unavailable("the store repeats a page of a listing", where=self.where, todo="Check the store")
            query |= markers

    def _parse(self, element: ElementTree.Element, *, is_encoded: bool) -> Version:
        key = element.findtext("{*}Key", "")
        is_deletion = element.tag.endswith("DeleteMarker")
        return Version(
            name=(unquote_plus(key) if is_encoded else key).removeprefix(self._prefix),
            id=element.findtext("{*}VersionId") or "null",
            written=datetime.fromisoformat(element.findtext("{*}LastModified", "")),
            is_current=element.findtext("{*}IsLatest") == "true",
            content=None if is_deletion else (element.findtext("{*}ETag", ""), element.findtext("{*}Size", "")),
        )

    async def make_current(self, version: Version) -> None:
        """Have the server copy a version over its object. That adds a version, and removes none."""
        key = quote(self._prefix + version.name)
        headers = {"x-amz-copy-source": f"/{self._bucket}/{key}?versionId={quote(version.id, safe='')}"}
        # Some servers otherwise refuse to copy an object to its own name. Backups have no metadata to lose.
        headers["x-amz-metadata-directive"] = "REPLACE"
        if encryption := self._options.get("server_side_encryption"):
            headers["x-amz-server-side-encryption"] = encryption
        if key_id := self._options.get("kms_key_id"):
            headers["x-amz-server-side-encryption-aws-kms-key-id"] = key_id
        await self._request("PUT", key, {}, headers)

    async def _request(
        self, method: str, key: str, query: Mapping[str, str], headers: Mapping[str, str]
    ) -> ElementTree.Element:
        """Send a request without a body, and return the XML reply. Raise PermissionDenied or Unavailable."""
        parameters = "&".join(f"{name}={quote(value, safe='')}" for name, value in sorted(query.items()))
        url = f"{self._base}/{key}?{parameters}".removesuffix("?")
        for pause in _RETRY_PAUSES:
            try:
                status, reply = await self._send(method, url, headers)
            except (aiohttp.ClientError, OSError, ElementTree.ParseError) as error:
                cause = str(error) or type(error).__name__
            else:
                # A copy can fail after its status has been sent.
                if status == 200 and reply.tag.rpartition("}")[2] in ("ListVersionsResult", "CopyObjectResult"):
                    return reply
                cause = f"{reply.findtext('{*}Code') or status}: {reply.findtext('{*}Message', '')}"
                if status == 403:
                    raise PermissionDenied(
                        f"the S3 server refuses the request ({cause[:_MAX_MESSAGE_LENGTH]})",
                        where=f"s3://{self._bucket}/{key}",
                        todo="Use credentials with s3:ListBucketVersions, s3:GetObjectVersion and s3:PutObject",
                    )
            await asyncio.sleep(pause)
        raise Unavailable(
            f"the store cannot be used: {cause[:_MAX_MESSAGE_LENGTH]}",
            where=f"s3://{self._bucket}/{key}",
            todo="Check the endpoint, the region and the bucket, and repeat the command",
        )

    async def _send(self, method: str, url: str, headers: Mapping[str, str]) -> tuple[int, ElementTree.Element]:
        async with self._session.request(
            method,
            url,
            headers=self._sign(method, url, headers),
            ssl=self._tls,
            proxy=self._options.get("proxy"),
            allow_redirects=False,
            timeout=aiohttp.ClientTimeout(total=int(self._options.get("timeout", _DEFAULT_TIMEOUT))),
        ) as response:
            return response.status, ElementTree.fromstring((await response.read()).strip())

    def _sign(self, method: str, url: str, headers: Mapping[str, str]) -> dict[str, str]:
        """Return the headers of a request together with those that authenticate it."""
        now = datetime.now(UTC)
        parts = urlsplit(url)
        signed = {
            **headers,
            "host": parts.netloc,
            "x-amz-content-sha256": _EMPTY_BODY_HASH,
            "x-amz-date": f"{now:%Y%m%dT%H%M%SZ}",
        }
        if token := self._options.get("session_token"):
            signed["x-amz-security-token"] = token
        names = sorted(signed)
        lines = "".join(f"{name}:{signed[name]}\n" for name in names)
        request = "\n".join([method, parts.path, parts.query, lines, ";".join(names), _EMPTY_BODY_HASH])
        scope = f"{now:%Y%m%d}/{self._region}/s3/aws4_request"
        text = "\n".join(
            ["AWS4-HMAC-SHA256", signed["x-amz-date"], scope, hashlib.sha256(request.encode()).hexdigest()]
        )
        signature = f"AWS4{self._options['secret_access_key']}".encode()
        for part in (*scope.split("/"), text):
            signature = hmac.digest(signature, part.encode(), "sha256")
        fields = f"Credential={self._options['access_key_id']}/{scope}, SignedHeaders={';'.join(names)}"
        return signed | {"authorization": f"AWS4-HMAC-SHA256 {fields}, Signature={signature.hex()}"}
