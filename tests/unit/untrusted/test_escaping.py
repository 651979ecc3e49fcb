"""Test each place that makes untrusted text safe for one use."""

import io
import json
import subprocess
import tarfile
from typing import Any

import pytest
import yaml
from rich.console import Group
from rich.table import Table
from rich.text import Text

from curve_csi.host import commands
from curve_kube import selectors
from curve_kubectl import processes
from curve_kubectl.relay import OutputFilter
from curve_operator.planning import manifests
from curve_storage.cli import exits, output, terminal
from curve_storage.diagnosis import bundle
from curve_storage.diagnosis.model import ClusterState
from curve_storage.errors import InvalidArgument
from curve_storage.untrusted import operand, shell_word

HOSTILE = "a\x1b]52;c;eA==\x07\x9b2J\u202e\r\nforged [/bold][link=http://x]b :smile:"


def nested_table() -> Group:
    table = Table(box=None, show_header=False)
    table.add_column(min_width=150)
    table.add_row(Group(Text.assemble((HOSTILE, "bold"))))
    return Group(table)


@pytest.mark.parametrize(
    "write",
    [
        lambda: terminal.say(HOSTILE),
        lambda: terminal.console().print(HOSTILE),
        lambda: output.print_trimmed(terminal.console(), nested_table()),
        lambda: output.show_fields({}, [("name", HOSTILE)], output.Format.TABLE),
        lambda: output.show_rows([{}], [output.Column("A", lambda _: HOSTILE)], output.Format.TABLE, empty=""),
        lambda: exits.report(InvalidArgument(HOSTILE, where=HOSTILE, todo=HOSTILE)),
    ],
)
def test_printed_text_has_no_effect_on_the_terminal(write: Any, capsys: pytest.CaptureFixture[str]) -> None:
    write()
    lines = "".join(capsys.readouterr()).split("\n")
    assert all(line.isprintable() and not line.lstrip().startswith("forged") for line in lines)
    assert any(r"\nforged [/bold][link=http://x]b :smile:" in line for line in lines)


def test_traceback_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    def crash() -> None:
        raise TypeError(HOSTILE)

    with pytest.raises(SystemExit):
        exits.run_program(crash)
    *_, last, _ = lines = capsys.readouterr().err.split("\n")
    assert all(map(str.isprintable, lines)) and last.startswith("TypeError: a") and "forged" in last


@pytest.mark.parametrize(("format", "load"), [(output.Format.JSON, json.loads), (output.Format.YAML, yaml.safe_load)])
def test_json_and_yaml_are_safe_and_lossless(format: Any, load: Any, capsys: pytest.CaptureFixture[str]) -> None:
    data = {HOSTILE: [HOSTILE, "\x7f", "\u202eé", "\x85"]}
    output.show(data, format, print)
    text = capsys.readouterr().out
    assert load(text) == data and text.replace("\n", "").isprintable()


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize(
    ("may_redraw", "sent", "shown"),
    [
        (False, "é\t\x1b[31m\r\n\u202e".encode() + b"\x9b\x1b[", "é\t\\x1b[31m\\r\n\\u202e\\x9b\\x1b["),
        (True, b"\x1b[1;31ma\r\n\x1b[1A\x1b[2K\x1b[1A", "\x1b[1;31ma\r\n\x1b[1A\x1b[2K"),
        (True, b"\x1b]52;c;eA==\x07\x1b[2J\x1b[6n", r"\x1b]52;c;eA==\x07\x1b[2J\x1b[6n"),
    ],
)
def test_output_of_a_pod_can_at_most_redraw_its_own_lines(may_redraw: bool, sent: bytes, shown: str, size: int) -> None:
    stream = OutputFilter(may_redraw=may_redraw)
    parts = [sent[start : start + size] for start in range(0, len(sent), size)]
    assert "".join(map(stream.feed, [*parts, b""])) == shown


@pytest.mark.parametrize("text", ["/plain", "a b", "$(id);'\"", "*", "", "--all", "a\nb", "`id`", "a\\'"])
def test_shell_word_is_one_operand(text: str) -> None:
    words = subprocess.check_output(["sh", "-c", f"printf '%s\\0' {shell_word(text)}"], text=True).split("\0")[:-1]
    assert words == ["UNSAFE_NAME" if text in ("--all", "a\nb", "`id`", "a\\'") else text]


@pytest.mark.parametrize("name", ["--server=https://other", "a/b", "a b", "a\n", ""])
def test_only_names_reach_the_command_line_of_kubectl(name: str) -> None:
    for container in ((name, "c", "n"), ("p", name, "n"), ("p", "c", name)):
        with pytest.raises(InvalidArgument, match="not the name"):
            processes.execute([], processes.Container(*container), ["true"], "", 1)


def test_operand_is_no_option() -> None:
    assert operand(7) == "7"
    with pytest.raises(InvalidArgument):
        operand("--force")


@pytest.mark.parametrize("path", ["--bind", "LABEL=root", "host:/export"])
async def test_driver_passes_only_absolute_paths(path: str) -> None:
    with pytest.raises(InvalidArgument, match="not an absolute path"):
        await commands.run(["true"], path, deadline=5)


@pytest.mark.parametrize("text", ["a,b", "a=b", "a) ", "!a", "a\n"])
def test_text_adds_no_term_to_a_label_selector(text: str) -> None:
    for build in (
        lambda: selectors.match_labels({text: "v"}),
        lambda: selectors.match_labels({"k": text}),
        lambda: selectors.match_expression(text, "Exists"),
        lambda: selectors.match_expression("k", "In", [text]),
    ):
        with pytest.raises(InvalidArgument):
            build()


def test_value_of_a_field_selector_is_escaped() -> None:
    assert selectors.match_fields({"spec.nodeName": "a\\,b=c"}) == r"spec.nodeName=a\\\,b\=c"


def test_members_of_a_bundle_stay_in_its_directory() -> None:
    file = io.BytesIO()
    bundle.write_bundle(file, [ClusterState(time=0)], [("/logs/../../.ssh/-x\x1b.log", b""), ("a/b-1.log", b"")])
    file.seek(0)
    with tarfile.open(fileobj=file) as archive:
        assert archive.getnames()[2:] == ["logs/%2E./%2E./%2Essh/%2Dx%1B.log", "a/b-1.log"]


@pytest.mark.parametrize("text", ["a\nhostPID: true", "a, b: c", "{a}", "*a", "a #"])
def test_template_inserts_text_only_as_json(text: str) -> None:
    environment = manifests._environment()
    assert yaml.safe_load(environment.from_string("a: {{ text | tojson }}").render(text=text)) == {"a": text}
    for source in ("a: {{ text }}", "{% macro m(x) %}a: {{ x }}{% endmacro %}{{ m(text) }}"):
        with pytest.raises(InvalidArgument):
            environment.from_string(source).render(text=text)
