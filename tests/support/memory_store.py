"""An in-memory `Store` for the MDS. It passes the same tests as `EtcdStore`."""

from collections.abc import AsyncIterator, Iterable, Mapping

from curve_storage.errors import NotLeader
from curve_storage.mds.state.store import MemberCopy


class MemoryStore:
    """A `Store` in a dict, which several instances can share just as several MDSs share etcd.

    Attributes:
        others: The copies of a key on further simulated members, for tests in which they differ from `pairs`.
    """

    def __init__(self, pairs: dict[str, bytes] | None = None) -> None:
        self.pairs: dict[str, bytes] = {} if pairs is None else pairs
        self.leader = True
        self.commits = 0
        self.others: dict[str, list[MemberCopy]] = {}
        self.member_switches = 0

    async def load(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
        for key in sorted(key for key in self.pairs if key.startswith(prefix)):
            yield key, self.pairs[key]

    async def commit(self, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None:
        if not self.leader:
            raise NotLeader("this MDS is not the leader")
        self.commits += 1
        self.pairs.update(puts)
        for key in puts:
            self.others.pop(key, None)
        for key in deletes:
            self.pairs.pop(key, None)
            self.others.pop(key, None)

    async def copies(self, key: str) -> list[MemberCopy]:
        mine = [MemberCopy("memory", 1, self.pairs[key])] if key in self.pairs else []
        return mine + self.others.get(key, [])

    def switch_member(self) -> None:
        self.member_switches += 1
