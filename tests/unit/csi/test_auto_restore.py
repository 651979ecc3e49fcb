"""Test the choice of the backup from which a PVC restores itself, and the cost of listing the backups."""

import asyncio
import json
from types import SimpleNamespace
from typing import Any

import pytest

from curve_csi.auto_restore.catalog import Catalog, FormerCluster, NewVolume, check_compatible
from curve_csi.auto_restore.listing import Listing
from curve_storage.clock import ManualClock
from curve_storage.errors import Corruption, FailedPrecondition, Unavailable
from curve_storage.proto import backups_pb2 as pb
from curve_storage.telemetry.claims import CLAIM_LABEL, MANIFEST_LABEL, NAMESPACE_UID_LABEL

DAY_MS = 86_400_000
DATA = "shop/data"
FORMER = FormerCluster("former")


def backup_id(day: int, series: int = 1) -> str:
    return f"{day:08x}-0000-4000-8000-{series:012x}"


def backup(day: int, claim: str = DATA, *, series: int = 1, uid: str = "uid", **fields: Any) -> pb.Backup:
    manifest = json.dumps({"spec": {"volumeMode": "Filesystem"}})
    labels = {CLAIM_LABEL: claim, NAMESPACE_UID_LABEL: uid, MANIFEST_LABEL: manifest}
    fields = {"cluster_id": "former", "state": pb.STATE_DONE, "labels": labels} | fields
    return pb.Backup(id=backup_id(day, series), name="name", created_ms=day * DAY_MS, **fields)


def unreadable(series: int, code: str = Corruption.code) -> pb.Backup:
    return pb.Backup(id=backup_id(99, series), state=pb.STATE_FAILED, error=pb.Error(code=code, what="the cause"))


def catalog_of(*backups: pb.Backup, former: FormerCluster = FORMER) -> Catalog:
    catalog = Catalog(former, now_ms=100 * DAY_MS)
    for each in backups:
        catalog.add(each)
    return catalog


def chosen_day(catalog: Catalog, claim: str = DATA) -> int | None:
    found = catalog.choose(claim)
    return found and found.taken_ms // DAY_MS


def test_newest_complete_backup_of_the_former_cluster_is_chosen() -> None:
    catalog = catalog_of(
        backup(2),
        backup(1),
        backup(3, state=pb.STATE_DELETING),
        backup(4, series=2, cluster_id="new"),
        backup(5, "other/data", series=3),
        backup(500),
    )
    assert (chosen_day(catalog), chosen_day(catalog, "shop/log")) == (2, None)


def test_manual_backup_counts_if_its_volume_names_the_claim() -> None:
    assert chosen_day(catalog_of(backup(1), backup(2, labels={}, volume_labels={CLAIM_LABEL: DATA}))) == 2


def test_time_excludes_later_backups_but_leaves_no_claim_empty() -> None:
    former = FormerCluster("former", at_ms=2 * DAY_MS)
    catalog = catalog_of(backup(1), backup(2), backup(3), backup(3, "shop/log", series=2), former=former)
    assert (chosen_day(catalog), chosen_day(catalog, "shop/new")) == (2, None)
    with pytest.raises(FailedPrecondition, match="only later backups"):
        catalog.choose("shop/log")


def test_backup_of_an_earlier_namespace_is_not_given_to_its_successor() -> None:
    catalog = catalog_of(backup(1, uid="earlier"), backup(2, "shop/log", series=2))
    assert chosen_day(catalog, "shop/log") == 2
    with pytest.raises(FailedPrecondition, match="earlier namespace"):
        catalog.choose(DATA)
    with pytest.raises(FailedPrecondition, match="names no readable backup"):
        catalog.find(DATA, backup_id(1))


def test_time_does_not_give_an_earlier_namespace_to_its_successor() -> None:
    former = FormerCluster("former", at_ms=2 * DAY_MS)
    catalog = catalog_of(backup(1, uid="earlier"), backup(3, series=2), former=former)
    with pytest.raises(FailedPrecondition, match="earlier namespace"):
        catalog.choose(DATA)


def test_manual_backup_that_may_be_of_an_earlier_namespace_is_not_given_to_its_successor() -> None:
    others = [backup(1, uid="earlier"), backup(3, "shop/log", series=2), backup(5, "shop/log", series=2)]
    manual: dict[str, Any] = {"labels": {}, "volume_labels": {CLAIM_LABEL: DATA}}
    with pytest.raises(FailedPrecondition, match="earlier namespace"):
        catalog_of(*others, backup(2, **manual)).choose(DATA)
    assert chosen_day(catalog_of(*others, backup(4, series=3, **manual))) == 4


def test_tenant_cannot_name_the_backup_of_another_claim_or_cluster() -> None:
    catalog = catalog_of(backup(1), backup(2, "other/data", series=2), backup(3, series=3, cluster_id="third"))
    for foreign in (backup_id(2, 2), backup_id(3, 3)):
        with pytest.raises(FailedPrecondition, match="names no readable backup"):
            catalog.find(DATA, foreign)


@pytest.mark.parametrize(
    ("problem", "waiting"),
    [
        (unreadable(series=1), {DATA}),
        (unreadable(series=3), set()),
        (unreadable(series=9), {DATA, "shop/log", "shop/new"}),
        (unreadable(series=9, code=FailedPrecondition.code), {DATA, "shop/log", "shop/new"}),
        (backup(2, lost_ranges="0-4095"), {DATA}),
    ],
    ids=["own volume", "another cluster's volume", "unknown volume", "missing key", "lost blocks"],
)
def test_unusable_backup_holds_up_the_claims_that_it_may_belong_to(problem: pb.Backup, waiting: set[str]) -> None:
    catalog = catalog_of(backup(1), backup(1, "shop/log", series=2), backup(1, series=3, cluster_id="new"), problem)
    for claim in (DATA, "shop/log", "shop/new"):
        if claim in waiting:
            with pytest.raises(FailedPrecondition, match=f"{problem.id}.*restore-from=ID.*restore-from=none"):
                catalog.choose(claim)
        else:
            catalog.choose(claim)
    assert catalog.find(DATA, backup_id(1)).id == backup_id(1)


def test_volume_must_be_of_the_kind_of_the_backup_and_keep_it_encrypted() -> None:
    found = catalog_of(backup(1, source_encrypted=True)).find(DATA, backup_id(1))
    plain = NewVolume(is_shared=False, is_encrypted=False, volume_mode="Filesystem")
    refused = {
        "holds a block volume": NewVolume(is_shared=True, is_encrypted=True, volume_mode="Filesystem"),
        "volumeMode is Block": NewVolume(is_shared=False, is_encrypted=True, volume_mode="Block"),
        "does not encrypt": plain,
    }
    for cause, volume in refused.items():
        with pytest.raises(FailedPrecondition, match=cause):
            check_compatible(found, volume, is_chosen_by_user=False)
    check_compatible(found, plain, is_chosen_by_user=True)


async def test_many_claims_share_one_listing_and_a_partial_one_is_never_used() -> None:
    pages = [[backup(day, f"shop/{each}", series=each) for each in range(500)] for day in (1, 2)]
    replies = [pages[0], Unavailable("the bucket is down"), *pages]

    async def list_page(request: pb.ListBackupsRequest) -> pb.ListBackupsReply:
        if isinstance(reply := replies.pop(0), Exception):
            raise reply
        assert request.start_after == ("" if reply is pages[0] else pages[0][-1].id)
        return pb.ListBackupsReply(backups=reply, more=reply is pages[0])

    client: Any = SimpleNamespace(rpc=SimpleNamespace(List=list_page))
    listing = Listing(client, ManualClock())

    async def choose(number: int) -> int | None:
        return chosen_day(await listing.get_catalog(FORMER), f"shop/{number}")

    failures = await asyncio.gather(*map(choose, range(500)), return_exceptions=True)
    assert {type(each) for each in failures} == {Unavailable}
    assert {await choose(number) for number in range(500)} == {2}
