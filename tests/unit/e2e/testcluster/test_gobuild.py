"""Tests for rebuild detection and error messages of the Go builder, with a script in place of `go`."""

import io
from pathlib import Path

import pytest

from curve_storage.errors import InvalidArgument, Unavailable
from testkit.testcluster import tools
from testkit.testcluster.command import CommandFailed
from testkit.testcluster.images import conda, gobuild
from testkit.testcluster.images.gobuild import (
    PROGRAMS,
    GoBuilder,
    Program,
    built_name,
    linker_flags,
    module_versions,
    version_of,
)
from testkit.testcluster.paths import PROGRAM_SOURCES, ClusterPaths
from testkit.testcluster.progress import Progress

GO = """#!/bin/sh
echo "$@" >> "$CALLS"
case "$1" in
list) printf 'one\\ntwo\\n' ;;
build)
    if [ -n "$COMPLAINT" ]; then echo "$COMPLAINT"; exit 1; fi
    while [ "$1" != -o ]; do shift; done
    echo binary > "$2/tool"
    ;;
esac
"""
TOOL = Program("mytool", "module", "./tool")


@pytest.fixture
def sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a module directory and make the toolchain package contain a fake `go` that logs its calls."""
    module = tmp_path / "sources/module"
    (module / "tool").mkdir(parents=True)
    (module / "go.mod").write_text("module m\n\nrequire example.org/a v1.2.3\n")
    (module / "go.sum").write_text("sum\n")
    (module / "tool/main.go").write_text("package main\n")

    def unpack(package: conda.Package, directory: Path) -> Path:
        with (tmp_path / "calls").open("a") as calls:
            calls.write(f"download {package.version}\n")
        (directory / "go/bin").mkdir(parents=True)
        (directory / "go/bin/go").write_text(GO)
        (directory / "go/bin/go").chmod(0o755)
        return directory

    monkeypatch.setattr(conda, "unpack", unpack)
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    monkeypatch.delenv("COMPLAINT", raising=False)
    return tmp_path / "sources"


@pytest.fixture
def builder(sources: Path, tmp_path: Path) -> GoBuilder:
    return GoBuilder(ClusterPaths(tmp_path / "cache"), Progress(), sources)


def builds(tmp_path: Path) -> int:
    calls = tmp_path / "calls"
    return calls.read_text().count("build ") if calls.exists() else 0


def test_program_is_built_once_and_installed_under_its_name(builder: GoBuilder, tmp_path: Path) -> None:
    builder.ensure([TOOL])
    builder.ensure([TOOL])
    assert builds(tmp_path) == 1
    bin = tmp_path / "cache/bin"
    assert (bin / "mytool").read_text() == "binary\n"
    assert not list(bin.rglob("*.work-*"))


@pytest.mark.parametrize("file", ["go.mod", "go.sum", "tool/main.go"])
def test_changed_source_triggers_rebuild(builder: GoBuilder, sources: Path, tmp_path: Path, file: str) -> None:
    builder.ensure([TOOL])
    with (sources / "module" / file).open("a") as text:
        text.write("// changed\n")
    builder.ensure([TOOL])
    assert builds(tmp_path) == 2


def test_different_go_version_triggers_rebuild(
    builder: GoBuilder, sources: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    builder.ensure([TOOL])
    monkeypatch.setattr(gobuild, "GO_VERSION", "9.0.0")
    GoBuilder(ClusterPaths(tmp_path / "cache"), Progress(), sources).ensure([TOOL])
    assert builds(tmp_path) == 2


def test_missing_binary_triggers_rebuild(builder: GoBuilder, tmp_path: Path) -> None:
    builder.ensure([TOOL])
    (tmp_path / "cache/bin/mytool").unlink()
    builder.ensure([TOOL])
    assert builds(tmp_path) == 2


def test_toolchain_is_downloaded_once_and_only_for_a_build(builder: GoBuilder, tmp_path: Path) -> None:
    builder.ensure([TOOL])
    builder.ensure([Program("other", "module", "./tool")])
    (tmp_path / "cache/go").rename(tmp_path / "removed")
    builder.ensure([TOOL])
    assert (tmp_path / "calls").read_text().count("download ") == 1


def test_program_from_an_older_cache_is_rebuilt(builder: GoBuilder, tmp_path: Path) -> None:
    (tmp_path / "cache/bin/.stamps").mkdir(parents=True)
    (tmp_path / "cache/bin/mytool").write_text("old")
    (tmp_path / "cache/bin/.stamps/mytool.json").write_text('{"sources": "abc", "go": "go1.26.8 linux/amd64"}')
    builder.ensure([TOOL])
    assert (tmp_path / "cache/bin/mytool").read_text() == "binary\n"


def test_unreachable_module_proxy_is_distinguished_from_compile_error(
    builder: GoBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COMPLAINT", "go: example.org/a@v1.2.3: dial tcp: lookup proxy: no such host")
    with pytest.raises(Unavailable, match="curve playground up"):
        builder.ensure([TOOL])
    monkeypatch.setenv("COMPLAINT", "tool/main.go:3:1: syntax error")
    with pytest.raises(CommandFailed, match="syntax error"):
        builder.ensure([TOOL])


def test_failed_build_keeps_previous_binary(
    builder: GoBuilder, sources: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    builder.ensure([TOOL])
    (sources / "module/go.sum").write_text("changed\n")
    monkeypatch.setenv("COMPLAINT", "broken")
    with pytest.raises(CommandFailed):
        builder.ensure([TOOL])
    assert (tmp_path / "cache/bin/mytool").read_text() == "binary\n"
    monkeypatch.delenv("COMPLAINT")
    builder.ensure([TOOL])
    assert builds(tmp_path) == 3


def test_go_mod_versions_are_parsed_from_require_blocks_and_single_lines() -> None:
    text = "require example.org/a v1.0.0\nrequire (\n\texample.org/b/v2 v2.1.0 // indirect\n)\n"
    assert module_versions(text) == {"example.org/a": "v1.0.0", "example.org/b/v2": "v2.1.0"}


def test_every_program_has_pinned_version_and_is_declared_in_its_module() -> None:
    for program in PROGRAMS.values():
        assert version_of(program).startswith("v")
        module = PROGRAM_SOURCES / program.module
        if program.package.startswith("./"):
            assert (module / program.package / "main.go").exists()
        else:
            lines = (module / "go.mod").read_text().splitlines()
            assert {f"\t{program.package}", f"tool {program.package}"} & {*lines}, f"no tool line for {program.package}"


def test_no_module_needs_a_newer_go_than_the_pinned_toolchain() -> None:
    for module in {program.module for program in PROGRAMS.values()}:
        lines = (PROGRAM_SOURCES / module / "go.mod").read_text().splitlines()
        (needed,) = [line.removeprefix("go ") for line in lines if line.startswith("go ")]
        assert [*map(int, needed.split("."))] <= [*map(int, gobuild.GO_VERSION.split("."))]


def test_linker_flags_embed_version() -> None:
    assert "-X main.version=v1.2.3" in linker_flags(PROGRAMS["csi-attacher"], "v1.2.3")


def test_program_names_are_resolved(tmp_path: Path) -> None:
    assert built_name("go.etcd.io/etcd/server/v3") == "server"
    assert built_name("./pause") == "pause"
    with pytest.raises(InvalidArgument, match="Known are"):
        tools.ensure(ClusterPaths(tmp_path), Progress(io.StringIO()), ["nonsense"])
    assert len(set(tools.ALL)) == len(tools.ALL)
