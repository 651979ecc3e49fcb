"""Shared support for parsing the sections of a spec: `config` maps, notes and errors."""

import re
from collections.abc import Mapping
from typing import Any

import yaml

from curve_operator.api.cluster_spec import ClusterSpec, Daemon

DEFAULT_DATA_DIR = "/var/lib/curve"
# Directories that must not hold Curve's data. They have no trailing slash, so "" is the root.
SYSTEM_DIRECTORIES = ("", "/etc", "/usr", "/var", "/proc", "/sys", "/dev", "/root", "/home")

_SECTION = re.compile(r"^[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)*$")
_AUTHENTICATION_KEYS = ("tls", "keyring", "require_role")
"""The keys of a daemon's configuration through which an override could turn off authentication."""


class SpecReader:
    """The state of parsing one spec, which each component's `parse_spec` function adds to.

    Attributes:
        notes: Informational messages for `status.notes`.
        problems: Errors that make the spec invalid.
        common: The cluster-wide default placement.
    """

    def __init__(self, spec: ClusterSpec, subdirectory: str) -> None:
        """Start parsing a spec.

        `subdirectory` is the cluster's default directory below dataDir. It joins the namespace and name with `_`, which
        neither can contain, so it is unique.
        """
        self.spec = spec
        self.subdirectory = subdirectory
        self.data_dir = (spec.data_dir or DEFAULT_DATA_DIR).rstrip("/") or "/"
        self.notes: list[str] = []
        self.problems: list[str] = []
        self.common = Daemon(placement=spec.placement)

    @property
    def own_directory(self) -> str:
        """The host directory that only this cluster uses."""
        return f"{self.data_dir.rstrip('/')}/{self.subdirectory}"

    def config(self, where: str, entries: Mapping[str, str] | None) -> dict[str, Any]:
        """Convert a `config` map with dotted keys and YAML values to a nested dict. `where` names the section."""
        result: dict[str, Any] = {}
        for key, text in (entries or {}).items():
            if not _SECTION.match(key):
                self.problems.append(f"{where}.config: {key!r} is not a valid key: use words joined by dots")
                continue
            if key.partition(".")[0] in _AUTHENTICATION_KEYS:
                self.problems.append(
                    f"{where}.config.{key}: the operator manages authentication: remove this key. To leave the data "
                    "unencrypted, set tls.mode of the cluster"
                )
                continue
            try:
                value = yaml.safe_load(text)
            # PyYAML raises ValueError for an impossible date, such as February 30.
            except yaml.YAMLError, ValueError:
                self.problems.append(f"{where}.config.{key}: {text!r} is not valid YAML")
                continue
            result = self._put(result, key.split("."), value, f"{where}.config.{key}")
        return result

    def _put(self, into: dict[str, Any], keys: list[str], value: Any, where: str) -> dict[str, Any]:
        """Return `into` with the value set at the path `keys`. A name cannot be both a value and a section."""
        key, *rest = keys
        present = into.get(key)
        if key in into and isinstance(present, dict) != (bool(rest) or isinstance(value, dict)):
            self.problems.append(f"{where}: {key} is given both as a value and as a section: give one of them")
            return into
        if rest:
            return {**into, key: self._put(present or {}, rest, value, where)}
        if isinstance(present, dict):
            for name, inner in value.items():
                present = self._put(present, [name], inner, where)
            return {**into, key: present}
        return {**into, key: value}
