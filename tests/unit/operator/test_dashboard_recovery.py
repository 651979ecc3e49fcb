"""Test how the dashboard runs `kubectl curve restore`, and what it makes of the output."""

import asyncio
import json
from collections.abc import Sequence

import pytest

from curve_operator.dashboard.recovery import MAX_RUNNING, CommandRecovery, Output
from curve_storage.dashboard.backend import Action, ActionKind, User
from curve_storage.errors import FailedPrecondition

USER = User("root")
FAILURE = Output(True, b"", ["error: the bucket is down"])


def table(result: str = "", *messages: str) -> Output:
    row = {"namespace": "shop", "name": "data", "source": "trash/pv", "taken": "1970-01-01T00:01:00Z", "size": 1}
    return Output(
        False, json.dumps([row | {"replaced": False, "defect": "is gone", "result": result}]).encode(), messages
    )


def restoring(name: str) -> Action:
    return Action(ActionKind.RESTORE_DELETED, f"shop/{name}", source="trash/pv")


class Commands:
    """Records each command, which then waits for its output."""

    def __init__(self) -> None:
        self.started: list[tuple[str, list[str]]] = []
        self.outputs = asyncio.Queue[Output]()
        self.recovery = CommandRecovery(self.run)

    async def run(self, namespace: str, arguments: Sequence[str], user: str) -> Output:
        self.started.append((namespace, list(arguments)))
        output = await self.outputs.get()
        self.outputs.task_done()
        return output

    async def answer(self, output: Output) -> None:
        self.outputs.put_nowait(output)
        await self.outputs.join()


async def test_viewers_share_one_search_and_a_failed_one_is_not_an_empty_list() -> None:
    commands = Commands()
    recovery = commands.recovery
    assert not recovery.get_listing().time and not recovery.get_listing().time
    await commands.answer(table())
    (source,) = recovery.get_listing().sources
    assert (source.claim, source.reference, source.time, len(commands.started)) == ("shop/data", "trash/pv", 60, 1)
    assert source.defect == "is gone"

    # The end of a restore makes the next search due.
    recovery.start(USER, restoring("data"))
    await commands.answer(table("restored"))
    recovery.get_listing()
    await commands.answer(FAILURE)
    listing = recovery.get_listing()
    assert (listing.sources, listing.error) == ((), "the bucket is down")


async def test_dry_run_warns_and_refuses_an_existing_claim() -> None:
    commands = Commands()
    for output in (table("planned", "another tenant"), table("exists"), FAILURE):
        commands.outputs.put_nowait(output)
    assert await commands.recovery.check(USER, restoring("data")) == ("another tenant",)
    assert commands.started == [("shop", ["--from=trash/pv", "--dry-run", "--", "data"])]
    for cause in ("--replace", "the bucket is down"):
        with pytest.raises(FailedPrecondition, match=cause):
            await commands.recovery.check(USER, restoring("data"))


async def test_restores_are_limited_and_their_failures_are_shown() -> None:
    commands = Commands()
    recovery = commands.recovery
    for number in range(MAX_RUNNING):
        recovery.start(USER, restoring(f"data-{number}"))
    for name, cause in (("data-0", "already being restored"), ("other", "restores are running")):
        with pytest.raises(FailedPrecondition, match=cause):
            recovery.start(USER, restoring(name))
    await commands.answer(FAILURE)
    recovery.start(USER, restoring("data-0"))
    assert (recovery.runs[-1].result, recovery.runs[-1].detail) == ("failed", "the bucket is down")
    await recovery.close()
