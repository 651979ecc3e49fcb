"""Tests for metaserver placement, startup, pool creation, restarts and deletion."""

from dataclasses import replace
from typing import Any

import pytest
import yaml

from curve_operator import names
from curve_operator.components.daemon_placement import place_daemons
from curve_operator.controllers.cluster import deletion, path_conflicts
from curve_operator.model.actions import CreatePool, Delete
from curve_operator.model.observed import NO_MDS, FilesystemView, PoolView
from curve_operator.model.placement import Node
from curve_storage.fs.metaserver.config import MetaServerConfig
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.startup.config import parse
from tests.unit.operator.plan_view import applied

STORAGE = {"nodeSelector": {}, "directories": [{"path": "/d0", "size": "4Gi"}]}
SPEC = {"storage": STORAGE, "metaserver": {}}
WORKER = ("Deployment", "demo-fs-worker")
POOLS = (PoolView("default", 3, 24, 24, 3 << 40, 1 << 40), PoolView(names.META_POOL, 3, 6, 6, 5 << 40, 0))


def places(world: Any) -> list[tuple[str, str]]:
    return [(slot.node, slot.zone) for slot in place_daemons(world.settings, world.observed()).metaservers]


def serving(world: Any, **more: Any) -> None:
    world.register(pool=True, pools=POOLS, **more)


@pytest.fixture
def files(make_world: Any) -> Any:
    """Provide a running cluster that has both a block pool and a metaserver pool."""
    return start(make_world(SPEC))


def start(world: Any) -> Any:
    """Start all daemons of a new cluster, and create both pools."""
    world.settle()
    world.register(pool=True)
    world.step()
    world.run_all()
    serving(world)
    world.later(minutes=1)
    world.step()
    world.run_deployments()
    return world


class TestPlaces:
    def test_one_metaserver_per_zone_on_chunkserver_nodes(self, make_world: Any) -> None:
        world = make_world(SPEC, nodes=6, zones=lambda index: f"z{index // 2}")
        assert places(world) == [("n0", "z0"), ("n2", "z1"), ("n4", "z2")]

    @pytest.mark.parametrize(
        ("storage", "zones"),
        [
            ({**STORAGE, "pools": [{"name": "default", "replicas": 1}]}, ["n0"]),
            ({**STORAGE, "directories": [{"path": f"/d{n}"} for n in range(3)]}, ["zone1", "zone2", "zone3"]),
            ({**STORAGE, "pools": [{"name": "default", "zones": 1}]}, ["n0", "n0", "n0"]),
            # The other metaservers are reserved for the nodes that the block pool is still waiting for.
            (STORAGE, ["zone1"]),
        ],
    )
    def test_single_node_metaservers_use_same_zones_as_block_pool(
        self, make_world: Any, storage: Any, zones: list[str]
    ) -> None:
        assert places(make_world({**SPEC, "storage": storage}, nodes=1)) == [("n0", zone) for zone in zones]

    def test_plan_waits_for_named_metaserver_node_that_does_not_exist(self, make_world: Any) -> None:
        world = make_world({**SPEC, "metaserver": {"nodes": ["n1", "n2", "late"]}})
        assert places(world) == [("n1", "n1"), ("n2", "n2")]
        assert any("node late: no such node" in sentence for sentence in world.plan().waiting)

    def test_metaservers_do_not_move_when_nodes_or_settings_change(self, files: Any) -> None:
        before = files.metaservers()
        files.nodes.insert(0, Node("a-first", {}))
        files.resource["spec"] = {**SPEC, "metaserver": {"directory": "/elsewhere"}}
        assert not [name for name in applied(files.step()) if "-ms-" in name]
        for name in before:
            del files.objects["StatefulSet", name]
        files.mds = NO_MDS
        files.step()
        assert files.metaservers() == before

    def test_raising_the_count_adds_metaservers_on_free_nodes(self, files: Any) -> None:
        before = set(files.metaservers())
        files.nodes += [Node(f"n{number}", {}) for number in (3, 4, 5)]
        files.resource["spec"] = {**files.resource["spec"], "metaserver": {"count": 6}}
        files.step()
        assert before < set(files.metaservers()) and len(files.metaservers()) == 6
        assert [node for node, _ in places(files)] == [f"n{number}" for number in range(6)]

    def test_lost_metaserver_is_replaced_on_node_without_one(self, files: Any) -> None:
        del files.nodes[0]
        assert places(files) == [("n1", "n1"), ("n2", "n2")]
        files.nodes.append(Node("n3", {}))
        files.step()
        assert [item.node for item in files.status().metaservers if item.state == "Removed"] == ["n0"]
        assert len(files.metaservers()) == 4

    def test_metaserver_directories_are_reserved_against_other_clusters(self, files: Any) -> None:
        claims = path_conflicts.path_claims(files.settings, files.observed())
        assert path_conflicts.PathClaim("n1", "/var/lib/curve/curve_demo/meta0", held=True) in claims

    @pytest.mark.parametrize(("disk", "more"), [("/var/lib/curve", {}), ("/data", {"dataDir": "/data/curve"})])
    def test_metaservers_are_added_when_data_dir_is_also_a_disk(self, make_world: Any, disk: str, more: Any) -> None:
        """The chart adds `metaserver: {}` during an upgrade, even if the values are unchanged."""
        spec = {"storage": {**STORAGE, "directories": [{"path": disk, "size": "4Gi"}]}, **more}
        world = make_world(spec)
        world.settle()
        world.resource["spec"] = {**spec, "metaserver": {}}
        world.register(pool=True)
        assert applied(world.step()) == world.metaservers() != []
        paths = [slot.disk.path for slot in place_daemons(world.settings, world.observed()).metaservers]
        assert paths == ["/var/lib/curve-meta/curve_demo/meta0"] * 3
        assert any(f"outside the disk {disk}" in note for note in world.status().notes)

    @pytest.mark.parametrize(
        ("metaserver", "words"),
        [
            ({"count": 2}, "less than the pool's 3 replicas"),
            ({"directory": "/d0/inner"}, "overlap the disk /d0"),
            ({"directory": "/etc"}, "is a system directory"),
            ({"port": 6801}, "give two ports"),
            ({"pool": {"replicas": 2, "zones": 3}}, "exceeds replicas"),
        ],
    )
    def test_invalid_metaserver_settings_are_rejected(self, make_world: Any, metaserver: Any, words: str) -> None:
        (problem,) = make_world({**SPEC, "metaserver": metaserver}).settings.problems
        assert words in problem


class TestStart:
    def test_new_cluster_creates_the_block_pool_and_the_metaserver_pool(self, make_world: Any) -> None:
        world = make_world(SPEC)
        for _ in range(4):
            world.step()
            world.run_all()
        world.register()
        world.step()
        assert len(world.metaservers()) == 3
        assert [pool.name for pool in world.pools_made] == ["default", names.META_POOL]
        assert replace(world.pools_made[1], reason="") == CreatePool(names.META_POOL, 3, 3, 0, 0, meta=True)

    def test_generated_metaserver_config_is_valid(self, files: Any) -> None:
        name = files.metaservers()[0]
        text = files.objects["ConfigMap", name]["data"]["metaserver.yaml"]
        config = parse(MetaServerConfig, yaml.safe_load(text), where=name)
        assert (config.zone, config.pool) == ("n0", names.META_POOL) and config.tls is not None
        pod = files.objects["StatefulSet", name]["spec"]["template"]["spec"]
        assert pod["initContainers"][0]["command"][:5] == ["curve-operator", "disk", "prepare", "--cluster", "uid-1"]
        assert ("Secret", "demo-metaserver-tls") in files.objects

    def test_status_reports_metaservers(self, files: Any) -> None:
        status = files.status()
        assert (status.health, status.ready, status.meta_pool_created) == ("Healthy", "13/13", True)
        assert [item.state for item in status.metaservers] == ["Ready"] * 3
        assert status.pool_usage == "default: 1 TiB of 3 TiB", "metadata are no room for volumes"
        assert not files.step().actions


def test_metaservers_upgrade_last_one_at_a_time_while_healthy(files: Any) -> None:
    files.resource["spec"] = {**SPEC, "image": "curve:2"}
    order = []
    while changed := applied(files.step()):
        order.append(changed)
        files.run(changed[0])
        serving(files, copysets_healthy=23)
        files.later(minutes=1)
        # The snapshotclone service holds no replicas, so it follows the last of them at once.
        assert applied(files.step()) == (["demo-snapshotclone"] if changed == files.metaservers()[-1:] else [])
        serving(files)
    assert order == [[name] for name in ("demo-mds", *files.chunkservers(), *files.metaservers())]


class TestDeletion:
    @pytest.fixture(autouse=True)
    def deleted(self, files: Any) -> None:
        files.resource["metadata"]["deletionTimestamp"] = files.now.isoformat()
        serving(files, filesystems=("shared",))
        files.filesystems = (FilesystemView("shared"),)

    def released(self, world: Any) -> bool:
        for _ in range(3):
            world.step()
        return names.FINALIZER not in world.resource["metadata"]["finalizers"]

    def test_deletion_order_is_empty_filesystem_then_cluster(self, files: Any) -> None:
        (action,) = files.plan().actions
        assert isinstance(action, Delete) and (action.kind, action.name) == (names.FILESYSTEM_KIND, "shared")
        files.filesystems = (FilesystemView("shared", deleting=True),)
        assert not self.released(files)
        serving(files)
        files.filesystems = ()
        assert self.released(files)

    @pytest.mark.parametrize(("other", "said"), [((), "file systems to be"), (("/object-stores/b",), "1 volume(s)")])
    def test_object_store_volume_does_not_block_cluster_deletion(
        self, files: Any, other: tuple[str, ...], said: str
    ) -> None:
        """A volume that belongs to no CurveFilesystem still blocks it."""
        paths = ("/object-stores/shared", *other)
        files.mds = replace(files.mds, volumes=len(paths), volume_names=paths, store_volumes=paths)
        files.filesystems = (FilesystemView("shared", deleting=True),)
        assert not self.released(files)
        status = files.status()
        assert said in status.message and paths[0] not in status.message and status.store_volumes == 1

    @pytest.mark.parametrize(
        ("in_use", "mds", "words"),
        [
            ("it is mounted", {"filesystems": ("shared",)}, "file system shared is in use: it is mounted"),
            ("", {"filesystems": ("by-hand", "shared")}, "without a CurveFilesystem exist: by-hand"),
            ("", {"volumes": 1, "volume_names": ("/a",)}, "1 volume(s) exist: /a"),
        ],
    )
    def test_filesystem_in_use_blocks_cluster_deletion(self, files: Any, in_use: str, mds: Any, words: str) -> None:
        serving(files, **mds)
        files.filesystems = (FilesystemView("shared", in_use),)
        assert not files.step().actions and files.status().message.endswith(words)

    def test_status_names_what_would_block_a_deletion(self, files: Any) -> None:
        serving(files, volumes=3, volume_names=("/a",), filesystems=("shared",))
        files.resource["metadata"].pop("deletionTimestamp")
        files.filesystems = (FilesystemView("shared", "it is mounted at n1:/a\nb"),)
        files.step()
        expected = r"3 volume(s) exist: /a and 2 more; file system shared is in use: it is mounted at n1:/a\nb"
        assert files.status().deletion_blockers == expected

    def test_data_unknown_to_mds_still_triggers_deletion_protection(self, files: Any) -> None:
        serving(files, volumes=1, filesystems=())
        files.filesystems = (FilesystemView("shared", "its store may hold its files"),)
        files.step()
        assert files.status().filesystems_in_use == 1

    def test_confirmed_deletion_keeps_filesystems_with_data(self, files: Any) -> None:
        files.filesystems = (FilesystemView("shared", "it holds 3 files"),)
        files.resource["metadata"]["annotations"] = {names.ANNOTATION_CONFIRM: "demo"}
        assert names.FILESYSTEM_KIND not in {action.kind for action in files.plan().actions}
        assert self.released(files)

    def test_confirmed_deletion_does_not_wait_forever(self, files: Any) -> None:
        files.filesystems = (FilesystemView("shared", deleting=True),)
        files.resource["metadata"]["annotations"] = {names.ANNOTATION_CONFIRM: "demo"}
        assert not self.released(files)
        files.later(minutes=4)
        assert self.released(files)

    def test_wipe_includes_metaserver_directories(self, files: Any) -> None:
        jobs = deletion.wipe_jobs(files.settings, files.observed())
        commands = [" ".join(job["spec"]["template"]["spec"]["containers"][0]["command"]) for job in jobs]
        assert len(jobs) == 3
        assert all("--cluster-id c-1 --directory /wipe/var/lib/curve/curve_demo/meta0" in each for each in commands)


class TestWorker:
    def test_worker_is_an_administrator_and_leaves_a_failed_node_quickly(self, files: Any) -> None:
        pod = files.objects[WORKER]["spec"]["template"]["spec"]
        secrets = [each["secret"]["name"] for each in pod["volumes"][1]["projected"]["sources"] if "secret" in each]
        assert secrets == ["demo-admin-tls"]
        assert [each["tolerationSeconds"] for each in pod["tolerations"]] == [30, 30]

    def test_worker_setting_restarts_only_the_worker(self, files: Any) -> None:
        files.resource["spec"] = {**SPEC, "metaserver": {"worker": {"config": {"bandwidth": "1Mi"}}}}
        plan = files.step()
        assert (applied(plan, "Deployment"), applied(plan, "StatefulSet")) == ([WORKER[1]], [])
        text = files.objects["ConfigMap", WORKER[1]]["data"]["fs-worker.yaml"]
        assert WorkerConfig.model_validate(yaml.safe_load(text)).bandwidth == 1 << 20

    def test_worker_is_upgraded_after_all_daemons(self, files: Any) -> None:
        files.resource["spec"] = {**SPEC, "image": "curve:next"}
        order = []
        for _ in range(12):
            plan = files.step()
            order += applied(plan, "Deployment") + applied(plan, "StatefulSet")
            files.run_all()
            serving(files)
            files.later(minutes=1)
        assert order.index(WORKER[1]) == len(order) - 1 and set(files.metaservers()) < set(order)

    def test_cluster_is_updating_until_the_previous_worker_is_gone(self, files: Any) -> None:
        assert not files.step().updating
        files.objects[WORKER]["status"]["replicas"] = 2
        assert files.step().updating

    def test_refusal_of_a_new_worker_pod_is_reported(self, files: Any) -> None:
        refusal = {"type": "ReplicaFailure", "status": "True", "message": "exceeded quota: cores"}
        files.objects[WORKER]["status"] |= {"updatedReplicas": 0, "conditions": [refusal]}
        assert files.step().waiting == ["the maintenance worker to be ready (exceeded quota: cores)"]

    def test_unready_worker_is_reported(self, files: Any) -> None:
        files.objects[WORKER]["status"]["readyReplicas"] = 0
        assert files.step().waiting == ["the maintenance worker to be ready"]
