"""Keep text that others have chosen from acting as anything but data.

Tenants choose names, labels and messages, kubelets report the status of nodes and pods, and the backup bucket may have
other writers. Each function here makes such text safe for one use. docs/development/style.md lists all uses.
"""

import re
import shlex
from urllib.parse import quote

from curve_storage.errors import InvalidArgument

_PLACEHOLDER = "UNSAFE_NAME"
_MAX_FILE_NAME_LENGTH = 255


def printable(text: object) -> str:
    """Return text as one line that cannot control a terminal.

    Control characters, line breaks and invisible characters, such as those that reverse the direction of writing, are
    replaced by their escape sequences in Python. Applying the function again changes nothing.
    """
    line = str(text)
    if line.isprintable():
        return line
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in line)


def shell_word(value: object) -> str:
    """Return a value as one word of a command that a message tells its reader to run.

    A placeholder replaces a value that quoting cannot make safe. Programs take a leading dash for an option, the fish
    shell reads backslashes within quotes, and a backtick ends the command in the message.
    """
    text = str(value)
    if text.startswith("-") or not text.isprintable() or re.search(r"[\\`]", text):
        return _PLACEHOLDER
    return shlex.quote(text)


def operand(value: object) -> str:
    """Return a value as an argument of a program. Raises InvalidArgument if the program would take it for an option."""
    text = str(value)
    if text.startswith("-") or not text.isprintable():
        raise InvalidArgument(
            f"cannot pass {text!r} to a command", todo="Use a printable name that does not begin with a dash"
        )
    return text


def relative_path(path: str) -> str:
    """Return a path that stays below the directory to which it is relative, such as the name of an archive's member.

    Unusual characters are percent-encoded, and so is a dot or a dash at the start of a name.
    """
    return "/".join(_file_name(name) for name in path.split("/") if name)


def _file_name(name: str) -> str:
    encoded = quote(name, safe="", errors="replace")
    if encoded.startswith((".", "-")):
        encoded = f"%{ord(encoded[0]):02X}{encoded[1:]}"
    return encoded[:_MAX_FILE_NAME_LENGTH]
