"""Test that changes of the keyring at either site neither stop a replication nor make a copy unreadable."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.crypto import keyring
from curve_storage.crypto.encryption import Sealer, WrongKey
from curve_storage.crypto.keyring import Keyring
from curve_storage.mds.master_keys import RELOAD_SECONDS
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication import format
from curve_storage.snapshotclone.steps.context import TermContext
from tests.simulation.cluster.two_sites import Site, sites
from tests.simulation.scenarios.test_replication import FIRST, SECOND, THIRD, replicating

pytestmark = pytest.mark.timeout(900)


def current(site: Site) -> Keyring:
    return site.service.sealer.keyring


def install(site: Site, new: Keyring) -> None:
    """Give the MDS and the running service a new keyring."""
    site.world.master_keys = new
    site.service.set_keyring(new)
    site.sleep(3 * RELOAD_SECONDS)


def rotate(site: Site) -> None:
    install(site, keyring.with_new_key(current(site), site.world.rng.randbytes(32)))


def ask(site: Site, question: Callable[[TermContext], Awaitable[Any]]) -> Any:
    return site.ask(lambda _: question(site.service.context))


def backup_key(site: Site) -> str:
    sealer: Sealer = ask(site, TermContext.get_shared_sealer)
    return sealer.active_key


def prune(site: Site) -> None:
    """Remove the keys that neither the MDS nor a replication needs."""
    uses = site.call(site.admin.mds.admin.ListKeys, mds_pb2.Empty()).keys
    replications = ask(site, lambda context: context.site_keys.count_uses(current(site)))
    unused = [each.key for each in uses if not each.volumes and not replications[each.key]]
    install(site, keyring.without_keys(current(site), unused))


def test_separate_rotations_at_both_sites_stop_nothing_and_lose_no_key() -> None:
    with replicating(encrypted=True) as (a, b):
        for step in (rotate, prune):
            step(a)
            step(b)
        a.write(**SECOND)
        b.wait_for_point(**SECOND)
        for site in (a, b):
            assert f"lacks the active key {current(site).active!r}" in site.status().message
            assert (site.status().phase, backup_key(site)) == (pb.PHASE_REPLICATING, "k1")

        install(a, keyring.merge(current(a), current(b)))
        prune(a)
        assert "k1" in current(a).keys, "the other site still lacks the new key of this one"
        install(b, keyring.merge(current(b), current(a)))
        a.write(**THIRD)
        b.wait_for_point(**THIRD)
        for site in (a, b):
            prune(site)
            assert current(site).keys.keys() == {current(a).active, current(b).active}
            assert (site.status().message, backup_key(site)) == ("", current(site).active)

        b.admin.crash(b.world.mds[0].process)
        b.promote(force=True)
        assert b.read() == THIRD


def test_backups_keep_the_shared_key_after_a_restart_until_the_replication_is_deleted() -> None:
    with replicating(encrypted=True) as (a, b):
        rotate(a)
        b.stop()
        a.stop()
        a.store.objects.update(dict.fromkeys(a.store.objects, b"junk"))
        a.start()
        assert backup_key(a) == "k1"
        a.delete()
        assert backup_key(a) == current(a).active
        prune(a)
        assert len(current(a).keys) == 1


def test_forged_state_does_not_bring_a_replaced_key_back_into_use() -> None:
    with replicating(encrypted=True) as (a, b):
        leaked = a.service.sealer
        (old,) = leaked.keyring.fingerprints.values()
        path = f"state-shop/{a.status().peer_cluster_id}"
        state = format.unseal(a.store.objects[path], path, leaked, format.State)

        def count_uses() -> int:
            return ask(a, lambda context: context.site_keys.count_uses(current(a)))["k1"]

        rotate(a)
        install(b, keyring.merge(current(b), current(a)))
        a.until(lambda: not count_uses())

        # Neither a missing state nor a restart may make the site forget that the key was replaced.
        b.stop()
        del a.store.objects[path]
        a.stop()
        a.start()
        a.sleep(30)
        a.store.objects[path] = format.seal(replace(state, keys=(old,), key_in_use=old), path, leaked)
        a.sleep(150)
        assert (backup_key(a), count_uses()) == (current(a).active, 0)
        assert "still use" not in a.status().message
        (own,) = [name for name in a.store.objects if name.startswith("state-") and name != path]
        with pytest.raises(WrongKey):
            format.unseal(a.store.objects[own], own, leaked, format.State)

        b.start()
        a.write(**SECOND)
        b.wait_for_point(**SECOND)


def test_replication_starts_between_sites_of_which_one_has_rotated() -> None:
    with sites(encrypted=True) as (a, b):
        a.until(lambda: a.service.manager)
        rotate(a)
        a.do(a.admin.create("/data", "aaaa"))
        a.apply(pb.ROLE_PRIMARY, "data", interval_seconds=2)
        a.sleep(5)
        b.apply(pb.ROLE_STANDBY, interval_seconds=2)
        b.wait_for_point(data="aaaa")


def test_replication_continues_while_only_the_service_has_seen_a_rotation() -> None:
    with replicating(encrypted=True) as (a, b):
        a.service.set_keyring(keyring.with_new_key(current(a), bytes(32)))
        a.write(**SECOND)
        b.wait_for_point(**SECOND)


def test_promotion_reports_the_volumes_whose_key_is_missing_until_it_is_merged() -> None:
    with replicating(encrypted=True) as (a, b):
        rotate(b)
        saved = current(b)
        install(b, current(a))
        b.promote(force=True)
        for volume in b.status().volumes:
            assert volume.is_key_missing and f"lacks the key {saved.active!r}" in volume.problem

        install(b, keyring.merge(current(b), saved))
        b.until(lambda: not any(each.is_key_missing or each.problem for each in b.status().volumes))
        assert b.read() == FIRST
