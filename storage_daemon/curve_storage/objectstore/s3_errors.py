"""Interpret the errors of obstore, the S3 library.

It reports the HTTP status and the S3 error code only in the text of its errors. This module parses them to tell a full
bucket, a refused object and an outage apart.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from obstore.exceptions import BaseError

from curve_storage.errors import NoSpace, Unavailable

_MAX_MESSAGE_LENGTH = 400
"""The maximum number of characters of the library's message that an error quotes."""
_NO_CREDENTIALS = {
    "/latest/api/token": "no access key was configured, and this machine's IAM role could not be fetched",
    "/latest/meta-data/iam/": "no access key was configured, and this machine has no IAM role",
    "Missing AccessKeyId": "a secret access key was configured without an access key ID",
    "Missing SecretAccessKey": "an access key ID was configured without a secret access key",
}
"""Explanations for missing credentials, by a substring of the library's error.

Without a key, the library queries the cloud's metadata service, so its errors mention that service's URLs.
"""
FULL_CODES = frozenset({"QuotaExceeded", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded", "InsufficientStorage"})
_PERMANENT_CODES = frozenset(
    {
        "InvalidObjectState",
        "EntityTooLarge",
        "KMS.DisabledException",
        "KMS.NotFoundException",
        "KMS.KMSInvalidStateException",
    }
)
"""Error codes for which the server has accepted the credentials, and a retry would get the same answer."""


def http_status(error: BaseException) -> int:
    """Return the HTTP status of the server's response, or 0."""
    match = re.search(r"status code: (\d{3})", str(error))
    return int(match[1]) if match else 0


def is_timeout(error: BaseException) -> bool:
    """Return whether an established connection timed out. A connect timeout says nothing about the link's speed."""
    return "TimedOut" in str(error) and "Connect" not in str(error)


def may_be_permanent(error: BaseException) -> bool:
    """Return whether an error may apply to one object for ever. AccessDenied can also mean wrong credentials."""
    return error_code(error) in _PERMANENT_CODES or error_code(error) == "AccessDenied" or http_status(error) == 413


def error_code(error: BaseException) -> str:
    """Return the S3 error code in the server's response, or an empty string."""
    match = re.search(r"<Code>([\w.]+)</Code>", str(error))
    return match[1] if match else ""


def describe(error: BaseException) -> str:
    """Return the library's message, followed by the innermost cause of a transport error."""
    summary, _, details = str(error).partition("Debug source:")
    message = " ".join(summary.split())[:_MAX_MESSAGE_LENGTH]
    if "TimedOut" in details:
        return f"{message}: the request timed out"
    if certificate := re.search(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)", details):
        return f"{message}: the server's TLS certificate was rejected ({certificate[1]})"
    causes = re.findall(r'(?:message|error): "([^"]+)"', details)
    return f"{message}: {causes[-1][:_MAX_MESSAGE_LENGTH]}" if causes and causes[-1] not in message else message


@contextmanager
def translating_errors(where: str, *, writing: bool = False) -> Iterator[None]:
    """Translate errors of the library to NoSpace or Unavailable, with a remedy."""
    try:
        yield
    except (BaseError, OSError) as error:
        description = describe(error)
        code = error_code(error)
        if writing and (code in FULL_CODES or http_status(error) == 507):
            raise NoSpace(
                f"the bucket is full ({code or 'HTTP 507'})",
                where=where,
                todo="Delete files, or raise the quota of the bucket",
            ) from error
        if isinstance(error, TimeoutError):
            raise Unavailable(
                f"the store cannot be used: {description}",
                where=where,
                todo="Check that this machine reaches the server, and the speed of the link",
            ) from error
        missing_credentials = next((why for words, why in _NO_CREDENTIALS.items() if words in description), None)
        if missing_credentials:
            raise Unavailable(
                f"there are no credentials for the store: {missing_credentials}",
                where=where,
                todo="Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; for a CurveFilesystem, name a Secret with "
                "them in spec.s3.secretRef",
            ) from error
        raise Unavailable(
            f"the store cannot be used: {description}",
            where=where,
            todo="Check endpoint, bucket and credentials, and that this machine reaches the server",
        ) from error
