"""Keep a summary of all Kubernetes objects of one kind in memory, by listing and then watching them."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from curve_kube.client import KubeClient, decode_and_warn
from curve_kube.objects.meta import KubeObject
from curve_kube.responses import Expired
from curve_kube.selectors import EVERYTHING, Selector
from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.telemetry import logs

WATCH_SECONDS: Final = 10
"""The default duration of one watch request.

It is short because a watch on the API server of a failed node just stops delivering events, and it must time out before
that node's pods are moved.
"""
RETRY_SECONDS: Final = 2.0
_RECONNECT_SECONDS: Final = 0.05
"""The pause between two watch requests, in case a server ends each of them at once."""

log = logs.get("curve_kube.watch_cache")


@dataclass
class _Contents[S]:
    """The summaries as of one resource version, and the objects that could not be read. Both are keyed by UID."""

    version: str = ""
    summaries: dict[str, S] = field(default_factory=dict)
    unreadable: set[str] = field(default_factory=set)


class WatchCache[K: KubeObject, S]:
    """A cache of what `summarize` returns for each object of a kind. The objects themselves are not kept.

    Args:
        summarize: Returns what the caller needs of an object, or None if the object is of no interest.
        on_change: Is called after each list, and whenever a summary has been added, changed or removed.
        on_summary: Is called with each summary of a list, and with each one that a watch adds, changes or removes.
        labels: A label selector.
    """

    def __init__(
        self,
        kube: KubeClient,
        kind: type[K],
        summarize: Callable[[K], S | None],
        on_change: Callable[[], None] = lambda: None,
        *,
        on_summary: Callable[[S], None] = lambda _: None,
        namespace: str = "",
        labels: Selector = EVERYTHING,
        watch_seconds: int = WATCH_SECONDS,
    ) -> None:
        self._kube = kube
        self._kind = kind
        self._summarize = summarize
        self._on_change = on_change
        self._on_summary = on_summary
        self._namespace = namespace
        self._labels = labels
        self._watch_seconds = watch_seconds
        self._contents: _Contents[S] | None = None

    @property
    def items(self) -> dict[str, S] | None:
        """The summaries by the UID of their object, or None while the cache is not in sync."""
        return None if self._contents is None else self._contents.summaries

    @property
    def is_complete(self) -> bool:
        """Whether the cache is in sync and has read every object. Only then does a missing summary prove anything."""
        return self._contents is not None and not self._contents.unreadable

    async def run(self) -> None:
        """Keep the cache in sync until the task is cancelled."""
        await repeat(
            "watch cache",
            self._sync,
            subject=f"{self._namespace}/{self._kind.resource.plural}".removeprefix("/"),
            interval=_RECONNECT_SECONDS,
            retry=Backoff(RETRY_SECONDS, RETRY_SECONDS),
            log=log,
            failure="failed to watch Kubernetes objects; changes go unnoticed until this recovers",
            restart_helps=True,
        )

    async def _sync(self) -> None:
        """Follow one watch request, after a list if the cache is not in sync."""
        try:
            contents = self._contents or await self._list()
            try:
                await self._watch(contents)
            except Expired:
                await self._list()
        # Changes may be missed from now on, so callers must not rely on the contents until the next list.
        except BaseException:
            self._contents = None
            raise

    async def _list(self) -> _Contents[S]:
        """List the objects, and replace the contents once the last page has arrived."""
        contents = _Contents[S]()
        async for page in self._kube.list_pages(self._kind, self._namespace, labels=self._labels):
            note_progress()
            contents.version = page.metadata.version
            for body in page.items or ():
                self._store(contents, decode_and_warn(self._kind, bytes(body)))
        self._contents = contents
        self._on_change()
        for summary in contents.summaries.values():
            self._on_summary(summary)
        return contents

    async def _watch(self, contents: _Contents[S]) -> None:
        events = self._kube.watch(
            self._kind, self._namespace, seconds=self._watch_seconds, labels=self._labels, version=contents.version
        )
        async for event in events:
            note_progress()
            uid = event.object.uid
            before = contents.summaries.get(uid)
            if event.type == "DELETED":
                contents.summaries.pop(uid, None)
                contents.unreadable.discard(uid)
            elif event.type != "BOOKMARK":
                self._store(contents, event.object)
            contents.version = event.object.metadata.resource_version or contents.version
            after = contents.summaries.get(uid)
            if after != before:
                self._on_change()
                if (summary := before if after is None else after) is not None:
                    self._on_summary(summary)

    def _store(self, contents: _Contents[S], item: K) -> None:
        """Update the summary of an object. One that cannot be read keeps its last summary, and affects no others."""
        # The object counts as unreadable until both its decoding and its summary have succeeded.
        contents.unreadable.add(item.uid)
        if item.decode_error:
            return
        try:
            summary = self._summarize(item)
        except Exception:
            log.exception("cannot summarize a Kubernetes object", kind=item.resource.kind, name=item.name)
            return
        contents.unreadable.discard(item.uid)
        if summary is None:
            contents.summaries.pop(item.uid, None)
        else:
            contents.summaries[item.uid] = summary
