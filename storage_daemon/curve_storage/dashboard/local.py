"""Access and actions for a dashboard that one administrator runs on their own machine."""

import asyncio
import os
import secrets
import shlex
import sys
from collections.abc import Collection, Sequence
from pathlib import Path

from curve_storage.dashboard.backend import Action, ActionKind, Scope, User
from curve_storage.diagnosis.model import ClusterState
from curve_storage.errors import FailedPrecondition, Unauthenticated
from curve_storage.telemetry.logs import CLAIMED_USER_VARIABLE
from curve_storage.units import format_quantity
from curve_storage.untrusted import operand


class TokenAccess:
    """Shows the whole cluster to whoever has a random token, which is valid until the process exits."""

    sign_in_command = "curve dashboard"

    def __init__(self) -> None:
        self.token = secrets.token_urlsafe(24)

    async def authenticate(self, token: str) -> User:
        if not (token.isascii() and secrets.compare_digest(token, self.token)):
            raise Unauthenticated("the token is not valid", todo="Open the link that `curve dashboard` printed")
        return User("administrator")

    async def find_scope(self, user: User, namespaces: Collection[str]) -> Scope:
        return Scope(cluster=True)


class CommandActions:
    """Carries out an action by running the `curve` command that its confirmation shows."""

    kinds = frozenset(ActionKind) - {ActionKind.RESTORE_DELETED}

    def __init__(self, config: Path | None) -> None:
        self._options = ["--config", str(config)] if config else []

    def format_command(self, action: Action, state: ClusterState) -> str:
        return shlex.join(["curve", *_arguments(action, state), *self._options])

    async def check(self, user: User, action: Action, state: ClusterState) -> Sequence[str]:
        return ()

    async def run(self, user: User, action: Action, state: ClusterState) -> None:
        command = [sys.executable, "-m", "curve_storage.cli.main", *_arguments(action, state), *self._options]
        process = await asyncio.create_subprocess_exec(
            *command,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            env={**os.environ, CLAIMED_USER_VARIABLE: user.name},
        )
        _, output = await process.communicate()
        if process.returncode:
            raise FailedPrecondition(output.decode(errors="replace").removeprefix("error: ").strip())


def _arguments(action: Action, state: ClusterState) -> list[str]:
    """Return the arguments of the `curve` command that carries out an action."""
    # The command needs a volume's path instead of the name of its PVC. Any other target is used as it is.
    target = operand(next((volume.path for volume in state.volumes if volume.name == action.target), action.target))
    numbers = action.numbers
    match action.kind:
        case ActionKind.EXPAND:
            return ["volume", "extend", target, "--size", format_quantity(numbers["size"])]
        case ActionKind.LIMIT:
            bandwidth = format_quantity(numbers["bandwidth"])
            return ["volume", "throttle", target, "--iops", str(numbers["iops"]), "--bandwidth", bandwidth]
        case ActionKind.SNAPSHOT:
            return ["snapshot", "create", f"{target}@{action.name}"]
        case ActionKind.DRAIN:
            return ["chunkserver", "drain", target]
        case ActionKind.CANCEL_DRAIN:
            return ["chunkserver", "activate", target]
        case ActionKind.BACK_UP:
            return ["backup", "create", target, "--name", action.name, "--no-wait"]
        case ActionKind.RESTORE:
            path = f"{target.rpartition('/')[0]}/{action.name}"
            # A snapshot is given as /PATH@NAME, and a backup by its ID.
            if action.source.startswith("/"):
                return ["volume", "clone", action.source, path]
            return ["backup", "restore", operand(action.source), path, "--no-wait"]
        case ActionKind.BACK_UP_METADATA:
            return ["metadata", "backup"]
        case ActionKind.RECOVER:
            return ["volume", "recover", target]
        case ActionKind.RESTORE_DELETED:
            raise FailedPrecondition("cannot restore a PVC without Kubernetes", todo="Recover its volume instead")
