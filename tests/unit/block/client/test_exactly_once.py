"""Stateful test that client sequence numbers and the writer table apply each mutation at most once.

An attempt can be delayed, rejected, lost in a leader change, or committed after the client has retried. It is never
duplicated, because a channel sends each request once.
"""

from dataclasses import dataclass, field

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from curve_storage import errors
from curve_storage.block.chunkserver.copyset.writer_table import WriteAdmission, WriterTable
from curve_storage.client.sequence import RetryNumbering, SequenceAllocator

SPACE = (errors.NoSpace("the pool is used up"), errors.StoreReadOnly("the file system is full"))
UNTAKEN = (*SPACE, errors.NotLeader("another leads"), errors.Overloaded("the log is full"))
"""Errors that guarantee that the command was not proposed."""
UNKNOWN = (
    errors.DeadlineExceeded("no reply in time"),
    errors.Unavailable("connection lost"),
    errors.Aborted("leadership was lost"),
)
SPACE_TYPES = tuple(map(type, SPACE))
UNTAKEN_TYPES = tuple(map(type, UNTAKEN))
MAX_CONCURRENT_MUTATIONS = 2
"""Maximum number of concurrent mutations. It is small so that each one sees many events."""
PICK = st.integers(0, 3)


@dataclass(eq=False)
class Mutation:
    first: int
    seq: int
    attempts: RetryNumbering | None = None
    sent: Message | None = None  # the attempt whose answer is waited for
    refused_only: bool = True
    applied: int = 0


@dataclass(eq=False)
class Message:
    low: int
    extents: list[tuple[Mutation, int]] = field(default_factory=list)


class Copyset(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.sequence = SequenceAllocator()
        self.table = WriterTable()
        self.open: list[Mutation] = []
        self.ended: list[Mutation] = []
        self.arriving: list[Message] = []
        self.proposed: list[Message] = []

    # ---- the client

    @precondition(lambda self: len(self.open) < MAX_CONCURRENT_MUTATIONS)
    @rule(count=st.integers(1, 2))
    def start(self, count: int) -> None:
        """Start a single mutation or a vectored request."""
        new = [Mutation(seq, seq) for seq in (self.sequence.begin() for _ in range(count))]
        self.open += new
        self._send(new)

    def _send(self, mutations: list[Mutation]) -> None:
        message = Message(self.sequence.low, [(each, each.seq) for each in mutations])
        for each in mutations:
            each.sent = message
        self.arriving.append(message)

    def _failed(self, message: Message, error: errors.CurveError) -> None:
        """Retry the mutations of a failed message individually."""
        for each in [each for each, _ in message.extents if each.sent is message]:
            each.refused_only &= isinstance(error, UNTAKEN_TYPES)
            each.attempts = each.attempts or RetryNumbering(self.sequence, each.seq)
            newest = max(other.seq for other in self.open)
            each.seq = each.attempts.next_after(error)
            if each.refused_only and isinstance(error, SPACE_TYPES):
                assert each.seq > newest, "the others would wait for it in the end"
            self._send([each])

    def _end(self, mutation: Mutation) -> None:
        mutation.sent = None
        self.sequence.end(mutation.first)
        self.open.remove(mutation)
        self.ended.append(mutation)

    @precondition(lambda self: self.open)
    @rule(pick=PICK, error=st.sampled_from(UNKNOWN))
    def give_an_attempt_up(self, pick: int, error: errors.CurveError) -> None:
        """Abandon an attempt while its message stays in flight."""
        message = self.open[pick % len(self.open)].sent
        assert message is not None
        self._failed(message, error)

    @precondition(lambda self: self.open)
    @rule(pick=PICK)
    def lose_patience(self, pick: int) -> None:
        self._end(self.open[pick % len(self.open)])

    # ---- the copyset

    @precondition(lambda self: self.arriving)
    @rule(pick=PICK, error=st.sampled_from(UNTAKEN))
    def refuse(self, pick: int, error: errors.CurveError) -> None:
        self._failed(self.arriving.pop(pick % len(self.arriving)), error)

    @precondition(lambda self: self.arriving)
    @rule(pick=PICK)
    def propose(self, pick: int) -> None:
        self.proposed.append(self.arriving.pop(pick % len(self.arriving)))

    @precondition(lambda self: self.proposed)
    @rule(pick=PICK)
    def forget(self, pick: int) -> None:
        """Drop a proposed entry, as when a new leader overwrites it."""
        self._failed(self.proposed.pop(pick % len(self.proposed)), errors.Aborted("another leader's entry"))

    @precondition(lambda self: self.proposed)
    @rule(pick=PICK)
    def commit(self, pick: int) -> None:
        message = self.proposed.pop(pick % len(self.proposed))
        for mutation, seq in message.extents:
            verdict = self.table.admit(1, 1, 1, seq, message.low)
            mutation.applied += verdict is WriteAdmission.APPLY
            if mutation.sent is message:
                assert verdict in (WriteAdmission.APPLY, WriteAdmission.ALREADY_APPLIED), (
                    "it would be repeated for ever"
                )
                assert mutation.applied == 1
                self._end(mutation)

    @invariant()
    def applied_once(self) -> None:
        assert all(mutation.applied <= 1 for mutation in (*self.open, *self.ended))


TestExactlyOnce = Copyset.TestCase
TestExactlyOnce.settings = settings(max_examples=100, stateful_step_count=40, deadline=None)
