"""Turn errors into messages and exit statuses, for `curve` and `kubectl curve`."""

import sys
import traceback
from collections.abc import Callable

from rich.text import Text

from curve_storage import errors
from curve_storage.cli.terminal import console, say
from curve_storage.errors import CurveError
from curve_storage.startup import programs

_EXIT: tuple[tuple[type[CurveError], int], ...] = (
    (errors.InvalidArgument, 2),
    (errors.NotFound, 3),
    (errors.Unavailable, 4),
    (errors.DeadlineExceeded, 4),
    (errors.AlreadyExists, 5),
    (errors.FailedPrecondition, 5),
    (errors.Unauthenticated, 6),
    (errors.PermissionDenied, 6),
    (errors.ResourceExhausted, 7),
)


def exit_status(error: CurveError) -> int:
    return next((status for kind, status in _EXIT if isinstance(error, kind)), 1)


def report(error: CurveError) -> None:
    """Print an error and its remedy to standard error, without a traceback."""
    out = console(err=True)
    text = Text("error: ", style="bold red")
    text.append(f"{error.where}: {error.what}" if error.where else error.what, style="")
    out.print(text, soft_wrap=True)
    if error.todo:
        hint = Text("  → ", style="bold")
        hint.append(error.todo, style="")
        out.print(hint, soft_wrap=True)


def _report_crash(error: Exception) -> None:
    """Print a traceback. Unlike Python, `say` escapes the control characters in the messages of exceptions."""
    for part in traceback.format_exception(error):
        is_frame = part.startswith("  File ")
        say(*(part.splitlines() if is_frame else [part.strip("\n")]), err=True)


def run_program(program: Callable[[], object]) -> None:
    """Call `program`, and exit with the matching status if it raises a CurveError or is interrupted."""
    try:
        program()
    except CurveError as error:
        report(error)
        sys.exit(exit_status(error))
    except ModuleNotFoundError as error:
        # Commands import the server packages only when they need them.
        package = (error.name or "").partition(".")[0]
        if package not in programs.server_packages():
            raise
        report(programs.missing_package_error(package))
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)
    except Exception as error:
        _report_crash(error)
        sys.exit(1)
