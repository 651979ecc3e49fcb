"""What the roles share when they read their part of a resource: spellings, `config`, notes and problems. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, TypeVar

import yaml

from curve_operator.api.cluster_spec import ClusterSpec, Daemon

DEFAULT_DATA_DIR = "/var/lib/curve"
SYSTEM_DIRECTORIES = ("", "/etc", "/usr", "/var", "/proc", "/sys", "/dev", "/root", "/home")

_SECTION = re.compile(r"^[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)*$")

T = TypeVar("T")


class Reader:
    def __init__(self, spec: ClusterSpec, folder: str) -> None:
        """folder: below dataDir, for what the resource gives no directory. No name has a `_`: it is one cluster's."""
        self.spec = spec
        self.folder = folder
        self.notes: list[str] = []
        self.problems: list[str] = []
        self.common = Daemon(placement=spec.placement)

    @property
    def own_directory(self) -> str:
        """On the nodes, of this cluster alone."""
        return f"{self.given_data_dir() or DEFAULT_DATA_DIR}/{self.folder}"

    def given_data_dir(self) -> str | None:
        """None: the resource names none."""
        spec = self.spec
        given = spec.data_dir or spec.host_data_dir or spec.data_dir_host_path
        return given.rstrip("/") if given else None

    def one_of(self, name: str, value: T | None, *others: tuple[str, T | None]) -> T | None:
        """The present spelling, or an older one with a note; both with different values is a problem."""
        chosen = value
        for other, older in others:
            if older is None:
                continue
            if chosen is None:
                chosen = older
                self.notes.append(f"{other} is an older spelling of {name}")
            elif chosen != older:
                self.problems.append(f"{name} is {chosen} and {other} is {older}: give one of them")
        return chosen

    def config(self, where: str, *maps: Mapping[str, str] | None) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for entries in maps:
            for key, text in (entries or {}).items():
                if not _SECTION.match(key):
                    self.problems.append(f"{where}.config: {key!r} is not a key: write words joined by dots")
                    continue
                try:
                    value = yaml.safe_load(text)
                except (yaml.YAMLError, ValueError):  # ValueError: the 30th of February
                    self.problems.append(f"{where}.config.{key}: {text!r} is not valid YAML")
                    continue
                result = self._put(result, key.split("."), value, f"{where}.config.{key}")
        return result

    def _put(self, into: dict[str, Any], keys: list[str], value: Any, where: str) -> dict[str, Any]:
        """`into` with the value at `keys`; a value and a section of one name cannot both be."""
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
