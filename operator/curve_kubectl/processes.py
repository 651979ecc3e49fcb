"""Start kubectl. No other module of the plugin starts a program on the user's computer.

kubectl has the user's credentials, and its options can send them to any server or overwrite any file. Each function
here therefore builds a whole command line, in which text from the cluster appears only as a validated name.
"""

import os
import re
import select
import selectors
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from contextlib import contextmanager
from typing import IO, NamedTuple

from curve_kubectl.relay import relay
from curve_storage.errors import (
    CurveError,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from curve_storage.units import MiB

MAX_OUTPUT_BYTES = 64 * MiB
"""The limit for each output stream that is kept in memory. A compromised node could send output without end."""
_READ_BYTES = 65536
_CANCEL_POLL_SECONDS = 0.05
_NAME = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")
_ERRORS: dict[str, type[CurveError]] = {
    "(Forbidden)": PermissionDenied,
    "must be logged in": PermissionDenied,
    "(NotFound)": NotFound,
    "Unable to connect": Unavailable,
    "was refused": Unavailable,
}
"""The exception for each phrase in kubectl's error output. Its exit status does not tell errors apart."""


class Container(NamedTuple):
    """A container of a pod, in which commands can run."""

    pod: str
    name: str
    namespace: str


def _name(text: str) -> str:
    if not _NAME.fullmatch(text):
        raise InvalidArgument(f"{text[:253]!r} is not the name of a Kubernetes object", todo="Check the name")
    return text


def _start(
    options: Sequence[str], arguments: Sequence[str], *, stdin: int | None, stdout: int | None, stderr: int | None
) -> subprocess.Popen[bytes]:
    try:
        return subprocess.Popen(["kubectl", *options, *arguments], stdin=stdin, stdout=stdout, stderr=stderr)
    except FileNotFoundError:
        raise CurveError("cannot find kubectl", todo="Install it in a directory on PATH") from None


def _communicate(
    process: subprocess.Popen[bytes], stdin: bytes, timeout: float, cancelled: threading.Event | None
) -> tuple[bytes, bytes]:
    """Act like `Popen.communicate`, but return early when standard output or error exceeds MAX_OUTPUT_BYTES."""
    assert process.stdin is not None and process.stdout is not None and process.stderr is not None
    deadline = time.monotonic() + timeout
    outputs = {process.stdout.fileno(): bytearray(), process.stderr.fileno(): bytearray()}
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdin, selectors.EVENT_WRITE)
        for descriptor in outputs:
            selector.register(descriptor, selectors.EVENT_READ)
        while selector.get_map() and all(len(each) <= MAX_OUTPUT_BYTES for each in outputs.values()):
            if (remaining := deadline - time.monotonic()) <= 0 or (cancelled and cancelled.is_set()):
                raise subprocess.TimeoutExpired(process.args, timeout)
            for key, _ in selector.select(_CANCEL_POLL_SECONDS if cancelled else remaining):
                if key.fd not in outputs:
                    stdin = _write_some(key.fd, stdin)
                    if not stdin:
                        selector.unregister(key.fd)
                        process.stdin.close()
                elif data := os.read(key.fd, _READ_BYTES):
                    outputs[key.fd] += data
                else:
                    selector.unregister(key.fd)
        if not selector.get_map():
            process.wait(max(deadline - time.monotonic(), 0))
    output, error_output = outputs.values()
    return bytes(output), bytes(error_output)


def _write_some(pipe: int, data: bytes) -> bytes:
    """Write as much as a writable pipe takes without blocking. Return the rest, or nothing if the reader has gone."""
    try:
        return data[os.write(pipe, data[: select.PIPE_BUF]) :]
    except BrokenPipeError:
        return b""


def _run(
    options: Sequence[str],
    arguments: Sequence[str],
    stdin: str = "",
    timeout: float = 60.0,
    cancelled: threading.Event | None = None,
) -> str:
    """Return the output of kubectl. Raises a CurveError if it fails, prints too much or exceeds `timeout` seconds."""
    where = f"kubectl {arguments[0]}"
    with _start(options, arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            output, error_output = _communicate(process, stdin.encode(), timeout, cancelled)
        except subprocess.TimeoutExpired:
            raise DeadlineExceeded(f"it has not finished within {timeout:g} seconds", where=where) from None
        finally:
            process.kill()
    if max(len(output), len(error_output)) > MAX_OUTPUT_BYTES:
        raise ResourceExhausted(
            f"its output exceeds {MAX_OUTPUT_BYTES // MiB} MiB", where=where, todo="Check the node of the pod"
        )
    if process.returncode:
        errors = error_output.decode(errors="replace")
        kind = next((kind for phrase, kind in _ERRORS.items() if phrase in errors), CurveError)
        # The cause is at the end, after kubectl's retries or a traceback. Leave out the frame of a box that is drawn
        # around it, and the line "command terminated with exit code 1", which `kubectl exec` adds.
        lines = [line for line in errors.splitlines() if re.search(r"\w", line) and "exit code" not in line]
        # `curve` prints its remedy below the cause, after an arrow.
        if len(lines) > 1 and lines[-1].lstrip().startswith("→"):
            lines[-2:] = [f"{lines[-2]} {lines[-1].strip()}"]
        raise kind(lines[-1].strip("│ ") if lines else f"exit status {process.returncode}", where=where)
    return output.decode(errors="replace")


def read_default_namespace(options: Sequence[str]) -> str:
    """Return the namespace of the kubeconfig's context, or "". `options` are the user's, such as --context."""
    return _run(options, ["config", "view", "--minify", "--output=jsonpath={..namespace}"])


def read_kubeconfig(options: Sequence[str]) -> str:
    """Return the current context of the kubeconfig as JSON, with its credentials."""
    return _run(options, ["config", "view", "--minify", "--flatten", "--output=json"])


def create_token(options: Sequence[str], namespace: str, account: str, *, audience: str, hours: int) -> str:
    """Return a new token of a ServiceAccount."""
    flags = [f"--namespace={_name(namespace)}", f"--audience={audience}", f"--duration={hours}h"]
    return _run(options, ["create", "token", *flags, _name(account)]).strip()


def _exec_arguments(container: Container, command: Sequence[str], *flags: str) -> list[str]:
    place = [f"--namespace={_name(container.namespace)}", f"--container={_name(container.name)}"]
    return ["exec", *flags, *place, f"pod/{_name(container.pod)}", "--", *command]


def execute(options: Sequence[str], container: Container, command: Sequence[str], stdin: str, timeout: float) -> str:
    """Run a command in a container, and return its output."""
    flags = ["--stdin"] if stdin else []
    return _run(options, _exec_arguments(container, command, *flags), stdin, timeout)


class Answer(NamedTuple):
    """The output of a command, and the container in which it ran."""

    container: Container
    output: str


def execute_in_any(
    options: Sequence[str],
    containers: Sequence[Container],
    command: Sequence[str],
    *,
    is_good: Callable[[Answer], bool],
    timeout: float,
    grace_period: float,
) -> Answer:
    """Run a command that changes nothing in all containers at once, and return the first good answer.

    After an answer that is not good, the others have `grace_period` more seconds, and then that one is returned. If
    there is none within `timeout` seconds, the last error is raised. `is_good` may raise a CurveError to reject one.
    """
    cancelled = threading.Event()

    def ask(container: Container) -> Answer:
        return Answer(container, _run(options, _exec_arguments(container, command), "", timeout, cancelled))

    fallback: Answer | None = None
    failure: CurveError = Unavailable("there is no container in which to run the command")
    deadline: float | None = None
    with futures.ThreadPoolExecutor(max(len(containers), 1)) as threads:
        try:
            pending = {threads.submit(ask, each) for each in containers}
            while pending and (deadline is None or time.monotonic() < deadline):
                remaining = None if deadline is None else deadline - time.monotonic()
                done, pending = futures.wait(pending, remaining, futures.FIRST_COMPLETED)
                for future in done:
                    try:
                        if is_good(answer := future.result()):
                            return answer
                    except CurveError as error:
                        failure = error
                    else:
                        fallback = fallback or answer
                        deadline = deadline or time.monotonic() + grace_period
        finally:
            cancelled.set()
    if fallback is None:
        raise failure
    return fallback


def execute_interactively(
    options: Sequence[str], container: Container, command: Sequence[str], *, is_binary: bool
) -> int:
    """Run a command in a container with this program's standard streams, and return its exit status.

    The output is escaped, because the container's node controls it. With `is_binary`, standard output is passed on
    unchanged unless it is a terminal.
    """
    flags = ["--stdin"]
    # A terminal would corrupt binary data, and would mix errors into the output.
    has_terminal = all(map(os.isatty, (0, 1, 2)))
    if has_terminal:
        flags.append("--tty")
        # kubectl cannot pass the size on, because its output is a pipe.
        size = shutil.get_terminal_size()
        command = ["env", f"COLUMNS={size.columns}", f"LINES={size.lines}", *command]
    stdout = None if is_binary and not os.isatty(1) else subprocess.PIPE
    arguments = _exec_arguments(container, command, *flags)
    with (
        _start(options, arguments, stdin=None, stdout=stdout, stderr=subprocess.PIPE) as process,
        relay(process.stdout, sys.stdout, may_redraw=has_terminal),
        relay(process.stderr, sys.stderr),
    ):
        try:
            status = process.wait()
        finally:
            process.terminate()
    # A shell reports death by a signal in the same way.
    return status if status >= 0 else 128 - status


@contextmanager
def forward_port(options: Sequence[str], namespace: str, pod: str, *, local: int, remote: int) -> Iterator[IO[bytes]]:
    """Forward a local port, or a free one for 0, to a pod. Yield the output of kubectl, which ends with it."""
    ports = f"{local or ''}:{remote}"
    arguments = ["port-forward", f"--namespace={_name(namespace)}", "--", f"pod/{_name(pod)}", ports]
    with (
        _start(options, arguments, stdin=None, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process,
        relay(process.stderr, sys.stderr),
    ):
        assert process.stdout is not None
        try:
            yield process.stdout
        finally:
            process.terminate()


class ProxyProcess:
    """A running `kubectl proxy`. It ends at `stop`, and otherwise with this object or this program.

    Attributes:
        socket: The path of its Unix socket.
    """

    def __init__(self, options: Sequence[str]) -> None:
        """Start the proxy, and wait until it listens. Raises a CurveError if the API server is unreachable."""
        # The proxy starts even if the API server is unreachable, and would not tell why its requests fail.
        _run(options, ["get", "--raw=/version"])
        # On a TCP port, the proxy would lend the user's credentials to everyone on this computer.
        directory = tempfile.mkdtemp()
        self.socket = f"{directory}/api"
        arguments = ["proxy", f"--unix-socket={self.socket}", "--append-server-path"]
        self._process = _start(
            options, arguments, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        self.stop = weakref.finalize(self, _stop, self._process, directory)
        assert self._process.stdout is not None
        if not self._process.stdout.readline():
            self.stop()
            raise Unavailable("cannot start `kubectl proxy`", todo="Run it to see the cause")

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None


def _stop(process: subprocess.Popen[bytes], directory: str) -> None:
    with process:
        process.kill()
    shutil.rmtree(directory, ignore_errors=True)
