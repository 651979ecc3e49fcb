"""The options of an S3 store, as the MDS stores them for every client of a file system."""

import re
from collections.abc import Mapping
from typing import Final

from curve_storage.errors import InvalidArgument

CREDENTIALS: Final = {
    "access_key_id": "AWS_ACCESS_KEY_ID",
    "secret_access_key": "AWS_SECRET_ACCESS_KEY",
    "session_token": "AWS_SESSION_TOKEN",
}
"""The environment variable, or key of a Secret, that supplies each credential."""
SETTINGS: Final = {
    "endpoint": (r"https?://\S+", "an http:// or https:// URL"),
    "region": (r"\S+", "the name of a region"),
    "ca_bundle": (r"(?s).*-----BEGIN CERTIFICATE-----.*", "certificates in PEM format"),
    "addressing_style": (r"path|virtual", "path or virtual"),
    "proxy": (r"https?://\S+", "an http:// or https:// URL"),
    "server_side_encryption": (r"AES256|aws:kms", "AES256 or aws:kms"),
    "kms_key_id": (r"\S+", "the ID of a KMS key"),
    "timeout": (r"[1-9][0-9]{0,3}", "a number of seconds from 1 to 9999"),
}
"""The pattern of each option other than a credential, and its description for error messages."""


def validate(settings: Mapping[str, str]) -> None:
    """Raise InvalidArgument for an unknown option or an invalid value. An empty value is valid: it means unset."""
    for key, value in settings.items():
        if key not in SETTINGS:
            raise InvalidArgument(f"unknown S3 option {key!r}", todo=f"Use one of: {', '.join(SETTINGS)}")
        pattern, expected = SETTINGS[key]
        if value and not re.fullmatch(pattern, value):
            raise InvalidArgument(f"the S3 option {key} has an invalid value", todo=f"Specify {expected}")
