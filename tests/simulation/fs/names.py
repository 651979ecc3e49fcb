"""Check that operations on names, links, modes and write-once files are linearizable.

The checker searches for an order of all calls that respects real time and in which a model returns each recorded
result. Inodes are identified by their tags. If a mount was lost or had a long outage, a change may be missing unless an
fsync covered it. If a change is missing, so is every change that the mount began after that call ended, and the mount's
later results are not checked. This assumes one journal per mount, so the workload creates no quota directories. If the
mount reconnects, the missing changes may take effect then, in order; they must before an fsync of their directory
succeeds.
"""

from collections.abc import Iterator
from errno import EEXIST, EINVAL, EIO, EISDIR, ENOENT, ENOTDIR, ENOTEMPTY, ESTALE
from itertools import combinations
from typing import Any, NamedTuple

from curve_storage.fuse.abi import RENAME_EXCHANGE, RENAME_NOREPLACE
from tests.simulation.cluster.checker import LinearizabilityError
from tests.simulation.fs.history import LEASE, NEVER, Call, FileHistory, Silence

State = dict[tuple[Any, Any], int]
"""The model's state, in which each inode is identified by its tag.

(directory, name) maps to an inode. ("mode", inode) maps to its permissions once they have been changed. ("filled",
inode) is present once the file has been written.
"""

_GONE = frozenset({ENOENT, ESTALE})
_CHANGES = frozenset({"make", "link", "remove", "rename", "chmod", "fill"})
_SHORT_SEARCH, _LONG_SEARCH = 6_000, 400_000
"""The maximum numbers of states that a short search and a long search visit."""
_MAX_FLIPS = 4
"""The maximum number of changes that one guess switches between "assumed lost" and "assumed kept"."""
_MAX_RELATED = 10
"""The maximum number of recent changes to an inode that `Names._guess_again` reconsiders together as lost or kept."""


class Outcome(NamedTuple):
    """The allowed outcomes of a call: any of `errors` or, if `after` is set, success with that state and `result`."""

    errors: frozenset[int] | set[int]
    after: State | None = None
    result: Any = None


class Model:
    """A sequential model of the namespace.

    `tops` are the directories that are never removed, and `kinds` maps each tag to "file", "directory" or "link".
    """

    def __init__(self) -> None:
        self.tops: set[int] = set()
        self.kinds: dict[int, str] = {}

    def entries(self, state: State, node: int) -> dict[bytes, int]:
        return {name: child for (parent, name), child in state.items() if parent == node}

    def parents(self, state: State, node: int) -> list[int]:
        return [parent for (parent, _), child in state.items() if child == node and not isinstance(parent, str)]

    def _gone(self, state: State, *nodes: int) -> frozenset[int]:
        return frozenset() if all(node in self.tops or self.parents(state, node) for node in nodes) else _GONE

    def _is_directory(self, node: int) -> bool:
        return self.kinds[node] == "directory"

    def _within(self, state: State, node: int, outer: int) -> bool:
        return node == outer or any(self._within(state, parent, outer) for parent in self.parents(state, node))

    def _against_removal(self, state: State, node: int, as_directory: bool) -> set[int]:
        if self._is_directory(node) != as_directory:
            return {ENOTDIR if as_directory else EISDIR}
        return {ENOTEMPTY} if self.entries(state, node) else set()

    def lookup(self, state: State, parent: int, name: bytes) -> Outcome:
        if (parent, name) not in state:
            return Outcome({ENOENT, *self._gone(state, parent)})
        return Outcome(set(), state, state[parent, name])

    def list(self, state: State, node: int) -> Outcome:
        return Outcome(self._gone(state, node), state, self.entries(state, node))

    def stat(self, state: State, node: int) -> Outcome:
        gone = self._gone(state, node)
        links = len(self.parents(state, node))
        if self._is_directory(node) and not gone:
            links = 2 + sum(map(self._is_directory, self.entries(state, node).values()))
        return Outcome(gone, state, (links, state.get(("mode", node), 0)))

    def read(self, state: State, node: int) -> Outcome:
        return Outcome(self._gone(state, node), state, ("filled", node) in state)

    def fill(self, state: State, node: int) -> Outcome:
        return Outcome(set(), {**state, ("filled", node): 1})

    def chmod(self, state: State, node: int, mode: int) -> Outcome:
        return Outcome(self._gone(state, node), {**state, ("mode", node): mode})

    def make(self, state: State, parent: int, name: bytes, node: int, or_open: bool) -> Outcome:
        if gone := self._gone(state, parent):
            return Outcome(gone)
        if (there := state.get((parent, name))) is None:
            return Outcome(set(), {**state, (parent, name): node}, node)
        # With ESTALE the mount asks the kernel to repeat the lookup.
        if or_open:
            return Outcome({ESTALE}, state if self.kinds[there] == "file" else None, there)
        return Outcome({EEXIST})

    def link(self, state: State, node: int, parent: int, name: bytes) -> Outcome:
        errors = {*self._gone(state, parent), *([EEXIST] if (parent, name) in state else [])}
        return Outcome(errors | self._gone(state, node), None if errors else {**state, (parent, name): node})

    def remove(self, state: State, parent: int, name: bytes, directory: bool) -> Outcome:
        if (parent, name) not in state:
            return Outcome({ENOENT, *self._gone(state, parent)})
        if errors := self._against_removal(state, state[parent, name], directory):
            return Outcome(errors)
        return Outcome(set(), {key: value for key, value in state.items() if key != (parent, name)})

    def rename(self, state: State, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int) -> Outcome:
        node = state.get((parent, name))
        there = state.get((new_parent, new_name))
        errors = set(self._gone(state, parent, new_parent))
        if node is None or (there is None and flags & RENAME_EXCHANGE):
            errors.add(ENOENT)
        if there is not None and flags & RENAME_NOREPLACE:
            errors.add(EEXIST)
        if node is not None and self._within(state, new_parent, node):
            errors.add(EINVAL)
        if node is not None and there is not None and there != node:
            if not flags & RENAME_EXCHANGE:
                errors |= self._against_removal(state, there, self._is_directory(node))
            elif self._within(state, parent, there):
                errors.add(EINVAL)
        if errors or node is None or node == there:
            return Outcome(errors, None if errors else state)
        after = {**state, (new_parent, new_name): node}
        if flags & RENAME_EXCHANGE and there is not None:
            after[parent, name] = there
        else:
            del after[parent, name]
        return Outcome(set(), after)


class _Step(NamedTuple):
    """A call in the linearizability search.

    Attributes:
        until: The moment by which the call took effect, if it did.
        open: Whether it is unknown if the call took effect.
        confirmed_at: The moment at which an fsync of its directory confirmed it, or NEVER. It cannot be delayed longer.
        doubted: Whether the search first assumes that it was lost.
        may_start_loss: Whether it may be an outage's first lost change although `doubted` is false.
    """

    call: Call
    until: float
    open: bool
    losses: list[Silence]
    confirmed_at: float
    doubted: bool
    may_start_loss: bool = True

    @property
    def changes(self) -> bool:
        return self.call.kind in _CHANGES and (self.open or not self.call.error)


class _Search(NamedTuple):
    """The result of a search. `stuck` is the first step that no tried order gets past, or None on success."""

    steps: list[_Step]
    stuck: _Step | None
    state: State
    inconclusive: bool = False
    losses: int = 0

    @property
    def stuck_at(self) -> float:
        return NEVER if self.stuck is None else self.stuck.until


class _SearchState(NamedTuple):
    """A state of the linearizability search: the calls ordered so far, and their effect on the model.

    Attributes:
        done: A bitmap of the completed steps.
        state: The model's state.
        lost: The outages that have lost changes, each with the end of the first call that made or observed one.
        late: The steps that those outages have delayed and that may still take effect, in order.
    """

    done: int
    state: State
    lost: dict[Silence, float]
    late: tuple[tuple[Silence, int], ...]


class Names:
    """Records the namespace calls of all mounts and checks that they are linearizable."""

    def __init__(self, history: FileHistory) -> None:
        self.history = history
        self.model = Model()
        self.calls: list[Call] = []

    def check(self) -> None:
        """Raise if no order explains the calls.

        A lost change may become apparent much later, with too many orders in between to try. Short searches therefore
        first find the changes whose assumed loss lets the search get further. Assuming a loss disables the checks of
        that mount's results, so a wrong order fails late. The first round therefore starts losses only at doubted
        calls.
        """
        steps = self._steps()
        search = self._search(steps, _SHORT_SEARCH)
        if search.inconclusive:
            search = self._search_with_guesses([step._replace(may_start_loss=False) for step in steps])
        if search.inconclusive:
            search = self._search_with_guesses(steps)
        if search.inconclusive:
            search = self._search(search.steps, _LONG_SEARCH)
        if search.stuck is None:
            self.history.world.counts["changes lost"] += search.losses
            return
        call = search.stuck.call
        what = f"none of {_LONG_SEARCH} orders of the calls" if search.inconclusive else "no order of the calls"
        raise LinearizabilityError(f"{what} explains {call}; the model has {search.state}", call.line)

    def _search_with_guesses(self, steps: list[_Step]) -> _Search:
        """Repeat a short search with new guesses about lost changes, for as long as each guess gets further."""
        search = self._search(steps, _SHORT_SEARCH)
        while search.inconclusive and (better := self._guess_again(search)) is not search:
            search = better
        return search

    def _guess_again(self, search: _Search) -> _Search:
        """Return the search that gets furthest, among this one and those that flip the assumption about some changes.

        Single changes are tried first. A result can also depend on several lost changes, as a listing does. They are
        then looked for among the latest changes of the inodes that the unexplained call names.
        """
        assert search.stuck is not None
        uncertain = [
            step for step in search.steps if step.losses and step.changes and step.call.begun < search.stuck_at
        ]
        inodes = _inodes(search.stuck.call)
        related = [step for step in uncertain if inodes & _inodes(step.call)][-_MAX_RELATED:]
        best = search
        for size in range(1, _MAX_FLIPS + 1):
            for flipped in combinations(uncertain if size == 1 else related, size):
                calls = {step.call for step in flipped}
                guess = [each._replace(doubted=each.doubted != (each.call in calls)) for each in search.steps]
                best = max(best, self._search(guess, _SHORT_SEARCH), key=lambda each: each.stuck_at)
                if best.stuck is None:
                    return best
            if best is not search:
                break
        return best

    def _search(self, steps: list[_Step], limit: int) -> _Search:
        everything = (1 << len(steps)) - 1
        seen = set()
        furthest: tuple[int, State] = (-1, {})
        stack: list[Iterator[_SearchState]] = [iter([_SearchState(0, {}, {}, ())])]
        while stack and len(seen) < limit:
            if (current := next(stack[-1], None)) is None:
                stack.pop()
                continue
            done, state, lost, late = current
            if done == everything and all(steps[number].confirmed_at == NEVER for _, number in late):
                return _Search(steps, None, state, losses=len(lost))
            due = _due(steps, done)
            # Moments before the first remaining call are equivalent. Telling them apart would multiply the states.
            earliest = steps[due[0]].call.begun if due else NEVER
            outages = frozenset((loss, max(since, earliest)) for loss, since in lost.items())
            if (key := (done, hash(frozenset(state.items())), outages, late)) in seen:
                continue
            seen.add(key)
            first = min(due or [number for _, number in late], key=lambda number: steps[number].until)
            if furthest[0] < 0 or steps[first].until > steps[furthest[0]].until:
                furthest = first, state
            stack.append(self._next(steps, due, current))
        inconclusive = bool(stack) or not all(step.may_start_loss for step in steps)
        return _Search(steps, steps[furthest[0]], furthest[1], inconclusive)

    def _steps(self) -> list[_Step]:
        history = self.history
        steps = []
        fills = {call.arguments[0]: call for call in self.calls if call.kind == "fill"}
        arrived = self._arrived()
        for call in sorted(self.calls, key=lambda call: call.begun):
            unknown = call.done == NEVER or (history.excused(call) and (call.error == EIO or call.kind == "fill"))
            if unknown and call.kind not in _CHANGES:
                continue
            fill = fills.get(call.arguments[0]) if call.kind == "read" else None
            if fill is not None and fill.mount == call.mount and not (fill.succeeded and fill.done < call.begun):
                # Skip this read, because a mount can see its own data before it has sent it.
                continue
            until = call.done
            if unknown:
                until = max(call.begun, history.lost.get(call.mount, 0), history.last_heard.get(call.mount, 0)) + 0.5
            in_directory = call.kind in ("make", "remove", "rename")
            confirmed_at = history.confirmed_at(call, call.arguments[0]) if in_directory else NEVER
            losses = history.losses(call)
            if call.done < arrived.get(call.mount, 0):
                losses = [loss for loss in losses if loss.end != NEVER]
            # Once its lease has expired, a mount that is cut off must no longer answer from local state.
            if call.kind not in _CHANGES:
                losses = [loss for loss in losses if call.time < loss.time + LEASE or call.done > loss.end]
            unmet = call.kind == "make" and call.result == call.arguments[2] and call.begun > arrived.get(call.mount, 0)
            doubted = unmet and any(loss.end == NEVER for loss in losses)
            steps.append(_Step(call, until, unknown, losses, confirmed_at, doubted))
        return steps

    def _arrived(self) -> dict[int, int]:
        """Return, for each mount, when it began creating the last inode that another mount observed.

        Calls that ended earlier cannot have been lost with the node, which saves the search from backtracking over
        them.
        """
        makers = {call.arguments[2]: call for call in self.calls if call.kind == "make"}
        arrived: dict[int, int] = {}
        for call in self.calls:
            for node in _returned_inodes(call):
                if (maker := makers.get(node)) is not None and maker.mount != call.mount:
                    arrived[maker.mount] = max(arrived.get(maker.mount, 0), maker.begun)
        return arrived

    def _next(self, steps: list[_Step], due: list[int], current: _SearchState) -> Iterator[_SearchState]:
        """Return the search states that are one step after `current`, the likely ones first.

        A step orders one due call next, or applies one change that an outage has delayed. A state is likely if it
        agrees with the current guess of which changes are lost. A matching call that changes nothing is taken first,
        as delaying it never helps.
        """
        done, state, lost, late = current
        likely: list[_SearchState] = []
        unlikely: list[_SearchState] = []
        deadline = min((steps[number].confirmed_at for _, number in late), default=NEVER)
        for number in sorted(due, key=lambda number: steps[number].until):
            step = steps[number]
            then = done | 1 << number
            call = step.call
            losing_outages = [loss for loss in step.losses if loss in lost]
            if call.begun > deadline:
                continue
            after = self._after(step, state)
            if not step.changes:
                if after is not None or any(lost[loss] < call.done for loss in losing_outages):
                    return iter([_SearchState(then, state, lost, late)])
                # The mount may have shown a lost change that had not returned. What it begins next follows that change.
                unlikely += [_SearchState(then, state, lost | {loss: call.done}, late) for loss in losing_outages]
                continue
            unended_outages = [loss for loss in losing_outages if call.done < loss.end]
            # A call that overlaps the lost change may have been sent before it.
            unsent = any(lost[loss] < call.begun for loss in unended_outages)
            if after is not None and not unsent:
                (unlikely if step.doubted else likely).append(_SearchState(then, after, lost, late))
            if step.open or after == state:
                unlikely.append(_SearchState(then, state, lost, late))
            # A call that ended after one outage may also be lost in a later one, whatever the first one lost.
            for loss in unended_outages[:1] or step.losses:
                may_be_lost = loss in lost or step.doubted or step.may_start_loss
                if may_be_lost and (loss.end != NEVER or step.confirmed_at == NEVER):
                    held = late if loss.end == NEVER else (*late, (loss, number))
                    now_lost = lost | {loss: min(lost.get(loss, NEVER), call.done)}
                    (likely if unsent or step.doubted else unlikely).append(_SearchState(then, state, now_lost, held))
        end = min((steps[number].until for number in due), default=NEVER)
        for loss, number in {loss: number for loss, number in reversed(late)}.items():
            if loss.end <= end and (after := self._after(steps[number], state)) is not None:
                unlikely.insert(0, _SearchState(done, after, lost, tuple(each for each in late if each[1] != number)))
        return iter(likely + unlikely)

    def _after(self, step: _Step, state: State) -> State | None:
        """Return the state after the step, or None if the model gives a different result."""
        call = step.call
        outcome: Outcome = getattr(self.model, call.kind)(state, *call.arguments)
        if step.open:
            return outcome.after
        if call.error:
            return state if call.error in outcome.errors else None
        return outcome.after if outcome.result == call.result else None


def _due(steps: list[_Step], done: int) -> list[int]:
    """Return the steps that may come next: those that began before any remaining step ended."""
    due = []
    end = NEVER
    for number in range((~done & done + 1).bit_length() - 1, len(steps)):
        if steps[number].call.begun > end:
            break
        if not done >> number & 1:
            due.append(number)
            end = min(end, steps[number].until)
    return due


def _returned_inodes(call: Call) -> set[int]:
    """Return the inodes in the result of a successful lookup, creation or listing."""
    if not call.succeeded or call.kind not in ("lookup", "make", "list"):
        return set()
    return set(call.result.values()) if call.kind == "list" else {call.result}


def _inodes(call: Call) -> set[int]:
    """Return the inodes in a call's arguments and in its result."""
    named = {"make": (0, 2), "link": (0, 1), "rename": (0, 2)}.get(call.kind, (0,))
    return {call.arguments[position] for position in named} | _returned_inodes(call)
