"""Build the S3 options of a command from its flags and the standard AWS environment variables."""

import functools
import inspect
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from curve_storage.errors import InvalidArgument
from curve_storage.objectstore.s3_options import CREDENTIALS, SETTINGS, validate

EndpointOption = Annotated[str, typer.Option(help="URL of the S3 server. Default: Amazon S3.")]
RegionOption = Annotated[str, typer.Option(help="Region of the S3 bucket.")]
CaFileOption = Annotated[Path | None, typer.Option(help="PEM file with the CA certificates of the S3 server.")]
S3Option = Annotated[
    list[str] | None,
    typer.Option(metavar="KEY=VALUE", help=f"An S3 setting; may be repeated. Keys: {', '.join(SETTINGS)}."),
]
MAX_PRIVATE_BUNDLE_BYTES = 65536
"""A CA file larger than this is assumed to be the system's bundle of public CAs, and is not stored."""
_WORKLOAD_IDENTITY = ("AWS_ROLE_", "AWS_WEB_IDENTITY_", "AWS_CONTAINER_", "AWS_ENDPOINT_URL_STS", "AWS_METADATA_")
_TRANSPORT = ("SSL_CERT_FILE", "SSL_CERT_DIR", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")


@dataclass(frozen=True)
class S3Flags:
    """The flags with which a command reaches an S3 server."""

    endpoint: EndpointOption = ""
    region: RegionOption = ""
    ca_file: CaFileOption = None
    s3_option: S3Option = None

    def to_options(self, store: str) -> dict[str, str]:
        """Return `store_options` for the store at a location."""
        return store_options(store, self.endpoint, self.region, self.ca_file, self.s3_option)


NO_S3_FLAGS = S3Flags()


def with_s3_flags(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the flags of `S3Flags` in place of its parameter `s3`. Typer has no groups of options."""
    flags = inspect.signature(S3Flags, eval_str=True).parameters
    own = inspect.signature(command, eval_str=True).parameters.values()
    parameters = [each for parameter in own for each in (flags.values() if parameter.name == "s3" else [parameter])]

    @functools.wraps(command)
    def call(**arguments: Any) -> None:
        s3 = S3Flags(**{name: arguments.pop(name) for name in flags})
        command(s3=s3, **arguments)

    call.__annotations__ = {each.name: each.annotation for each in parameters}
    vars(call)["__signature__"] = inspect.Signature(parameters)
    return call


def explicit_options(endpoint: str, region: str, ca_file: Path | None, pairs: Sequence[str] | None) -> dict[str, str]:
    """Return the S3 options that are given on the command line.

    `--s3-option KEY=` gives an empty value, which unsets the option. Raises InvalidArgument.
    """
    options = {key: value for key, value in (("endpoint", endpoint), ("region", region)) if value}
    if ca_file is not None:
        try:
            # An empty value would mean "unset". The placeholder makes `validate` reject an empty file instead.
            options["ca_bundle"] = ca_file.read_text(errors="replace") or "empty"
        except OSError as error:
            raise InvalidArgument(f"cannot read the CA file: {error.strerror}", where=str(ca_file)) from error
    for pair in pairs or ():
        key, equals, value = pair.partition("=")
        if not equals:
            raise InvalidArgument(f"the S3 option {key!r} has no value", todo="Write --s3-option KEY=VALUE")
        options[key] = value
    validate(options)
    return options


def credentials() -> dict[str, str]:
    """Return the S3 credentials from the AWS environment variables. Those that are not set are empty."""
    return {key: os.environ.get(variable, "") for key, variable in CREDENTIALS.items()}


def store_options(
    store: str, endpoint: str, region: str, ca_file: Path | None = None, pairs: Sequence[str] | None = None
) -> dict[str, str]:
    """Return the options of a store, from the flags and, for S3, from the environment. The flags take precedence.

    S3 is assumed if the location `store` is an s3:// URL, or if an endpoint is given.
    """
    options = explicit_options(endpoint, region, ca_file, pairs)
    if store.startswith("s3://") or endpoint:
        variable = os.environ.get
        bundle = (
            None if "ca_bundle" in options else _private_bundle("AWS_CA_BUNDLE") or _private_bundle("SSL_CERT_FILE")
        )
        defaults = explicit_options(
            variable("AWS_ENDPOINT_URL_S3") or variable("AWS_ENDPOINT_URL") or variable("AWS_ENDPOINT", ""),
            variable("AWS_REGION") or variable("AWS_DEFAULT_REGION", ""),
            Path(bundle) if bundle else None,
            None,
        )
        options = defaults | credentials() | options
    return without_empty(options)


def _private_bundle(variable: str) -> str:
    """Return the path in this variable, unless the file's size shows that it is a system's bundle of public CAs."""
    path = os.environ.get(variable, "")
    return path if os.path.isfile(path) and 0 < os.path.getsize(path) <= MAX_PRIVATE_BUNDLE_BYTES else ""


def without_empty(options: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in options.items() if value}


@contextmanager
def stored_options_only() -> Iterator[None]:
    """Temporarily hide the environment variables of the S3 library, so that a store is tested as a mount uses it.

    The variables of a workload identity remain, because each pod or machine has its own.
    """
    hidden = {
        name: os.environ.pop(name)
        for name in list(os.environ)
        if name.upper() in _TRANSPORT or (name.startswith("AWS_") and not name.startswith(_WORKLOAD_IDENTITY))
    }
    try:
        yield
    finally:
        os.environ.update(hidden)
