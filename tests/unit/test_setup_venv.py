"""Tests for the script behind `make setup`."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from scripts import debian_python, setup_venv
from scripts.setup_venv import Interpreter, SetupError, choose_interpreter, uv_environment

ROOT = Path(__file__).resolve().parents[2]


def python(minor: int, *, ensurepip: bool = True, headers: bool = True, io_flags: bool = True) -> Interpreter:
    return Interpreter(f"python3.{minor}", (3, minor), ensurepip, headers, io_flags)


@pytest.mark.parametrize(
    ("worse", "better"),
    [
        (python(13), python(14)),
        (python(13), python(15)),
        (python(15), python(14, headers=False)),
        (python(14, ensurepip=False), python(15)),
        (python(14, headers=False), python(14, io_flags=False)),
        (python(14, io_flags=False), python(14)),
    ],
)
def test_best_python_is_chosen(worse: Interpreter, better: Interpreter) -> None:
    assert choose_interpreter([worse, better]) == choose_interpreter([better, worse]) == better


def test_version_is_that_of_the_image_and_of_the_version_file() -> None:
    release = ".".join(map(str, setup_venv.VERSION))
    assert (ROOT / ".python-version").read_text() == f"{release}\n"
    assert f"BASE=python:{release}-" in (ROOT / "Dockerfile").read_text()
    assert debian_python.PYTHON.removeprefix("python") == release


@pytest.mark.parametrize(
    ("found", "words"),
    [([], "no Python was found"), ([python(13)], "python3.13 is 3.13"), ([python(14, ensurepip=False)], "3.14-venv")],
)
def test_missing_prerequisite_is_named(found: list[Interpreter], words: str) -> None:
    with pytest.raises(SetupError, match=words):
        choose_interpreter(found)


@pytest.mark.parametrize(
    ("host", "installed", "downloads"),
    [
        ("bookworm", python(15), True),
        ("bookworm", python(14, io_flags=False), True),
        ("bookworm", python(14), False),
        (None, python(11), False),
    ],
)
def test_python_of_image_is_downloaded_only_on_debian_without_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str | None, installed: Interpreter, downloads: bool
) -> None:
    monkeypatch.setattr(debian_python, "host_suite", lambda: host)
    monkeypatch.setattr(debian_python, "ensure", lambda cache, host: Path(sys.executable))
    assert len(setup_venv.add_python_of_image([installed], tmp_path, tmp_path)) == 1 + downloads


def test_installed_python_is_used_if_the_download_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(debian_python, "host_suite", lambda: "bookworm")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert setup_venv.add_python_of_image([python(11)], tmp_path, tmp_path) == [python(11)]
    assert "apt-get" in capsys.readouterr().out


def test_python_comes_from_the_mirrors_of_the_machine() -> None:
    targets = [
        "http://mirror.example/debian/ bookworm main",
        "http://mirror.example/debian/ bookworm main",
        "http://mirror.example/debian/ bookworm contrib",
        "http://mirror.example/security/ bookworm-security main",
        "http://vendor.example/ vendor-bookworm main",
        "http://vendor.example/flat/ ./ $(COMPONENT)",
    ]
    lines = debian_python.sources_for_suite("\n".join(targets), "bookworm").splitlines()
    assert [line.split()[2:4] for line in lines] == [
        ["http://mirror.example/debian/", "forky"],
        ["http://mirror.example/security/", "forky-security"],
    ]


def test_installed_python_is_probed(tmp_path: Path) -> None:
    (found,) = setup_venv.find_interpreters([sys.executable, "no-such-python", "false"], tmp_path)
    assert found.version == sys.version_info[:2]


def test_half_made_environment_is_incomplete(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path], check=True)
    (tmp_path / "ready").touch()
    assert not setup_venv.is_complete(tmp_path), "pip is missing"
    (next(tmp_path.glob("lib/*/site-packages")) / "pip.py").touch()
    assert setup_venv.is_complete(tmp_path)
    (tmp_path / "ready").unlink()
    assert not setup_venv.is_complete(tmp_path), "the installation was interrupted"


def test_uv_is_pinned_with_hashes() -> None:
    first, *hashes = setup_venv.locked_requirement((ROOT / "requirements.lock").read_text(), "uv").splitlines()
    assert first.startswith("uv==") and hashes and all("--hash=sha256:" in line for line in hashes)
    assert not hashes[-1].endswith("\\")


def test_uv_gets_the_settings_of_pip(tmp_path: Path) -> None:
    pip_config = "\n".join(
        [
            ":env:.index-url='https://mirror.example.com/simple'",
            f":env:.find-links='{tmp_path} /missing https://example.com/wheels'",
            "download.proxy='http://other.example.com'",
            "global.cert='/etc/company ca.pem'",
            r"global.extra-index-url='\nhttps://a.example.com\nhttps://b.example.com'",
            "global.index-url='https://overridden.example.com/simple'",
            "install.timeout='5'",
        ]
    )
    found = uv_environment(pip_config, {"SSL_CERT_FILE": "/etc/general.pem", "UV_HTTP_TIMEOUT": "9"})
    assert found["UV_INDEX_URL"] == "https://mirror.example.com/simple"
    assert found["UV_EXTRA_INDEX_URL"] == "https://a.example.com https://b.example.com"
    assert found["UV_FIND_LINKS"] == f"{tmp_path},https://example.com/wheels"
    assert found["SSL_CERT_FILE"] == "/etc/company ca.pem"
    assert found["UV_HTTP_TIMEOUT"] == "9" and "ALL_PROXY" not in found


def test_script_can_be_parsed_by_an_old_python() -> None:
    for module in (setup_venv, debian_python):
        ast.parse(Path(module.__file__).read_text(), feature_version=(3, 8))
