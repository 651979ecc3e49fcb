"""The database charts render safe and consistent objects, and reject values that would not work."""

import functools
import json
import os
import re
import runpy
import subprocess
from typing import Any

import pytest
import yaml

from tests.support.chart_objects import CHARTS, rendered

MYSQL, POSTGRES = BOTH = ("curve-mariadb", "curve-postgres")
MONITOR = runpy.run_path(str(CHARTS / POSTGRES / "files/monitor.py"))
COMMON = {
    "existingSecret": "own",
    "imagePullSecrets": [{"name": "pull"}],
    "nodeSelector": {"disk": "fast"},
    "tolerations": [{"operator": "Exists"}],
    "storage": {"className": "other", "size": "7Gi"},
    "metrics": {"podMonitor": {"enabled": True, "labels": {"release": "prometheus"}}},
}
CHANGES = {
    MYSQL: {
        "replicas": 2,
        "fromSnapshot": {"curve-mariadb-replica-1": "seed"},
        "config": {"innodb-buffer-pool-size": 2 << 30, "sql-mode": "ANSI"},
    },
    POSTGRES: {
        "members": 5,
        "failover": {"ttlSeconds": 40, "priorities": [2, 0], "rejoin": False, "hook": "first\nsecond"},
        "readiness": {"maxLag": "1GB", "periodSeconds": 7},
        "parameters": {"work_mem": "8MB"},
    },
}


def render(chart: str, **values: Any) -> dict[str, Any]:
    """Return the objects by kind and the suffix of their name, such as "Service-read"."""
    objects = rendered(chart, "shop", {"image": {"registry": "example.com"}, **values})
    return {each["kind"] + each["metadata"]["name"].partition(chart)[2]: each for each in objects}


@functools.cache
def default(chart: str) -> dict[str, Any]:
    return render(chart)


@functools.cache
def changed(chart: str) -> dict[str, Any]:
    return render(chart, **COMMON, **CHANGES[chart])


def pod_templates(objects: dict[str, Any]) -> list[Any]:
    found = [each["spec"]["template"] for each in objects.values() if each["kind"] in ("StatefulSet", "Job")]
    assert len(found) == 2
    return found


def passwords(objects: dict[str, Any]) -> set[tuple[str, str]]:
    containers = [container for pod in pod_templates(objects) for container in pod["spec"]["containers"]]
    variables = [each for container in containers for each in container.get("env", []) if "PASSWORD" in each["name"]]
    references = [each["valueFrom"]["secretKeyRef"] for each in variables]
    return {(each["name"], each["key"]) for each in references}


def patroni_config(objects: dict[str, Any]) -> Any:
    return yaml.safe_load(objects["ConfigMap"]["data"]["patroni.yaml"])


@pytest.mark.parametrize("chart", BOTH)
def test_passwords_come_from_a_generated_or_an_existing_secret(chart: str) -> None:
    generated = default(chart)["Secret"]["data"]
    assert len(set(generated.values())) == len(generated)
    assert passwords(default(chart)) == {(chart, key) for key in generated}
    assert passwords(changed(chart)) == {("own", key) for key in generated}
    assert "Secret" not in changed(chart)


@pytest.mark.parametrize("chart", BOTH)
def test_pods_are_unprivileged_and_get_the_common_values(chart: str) -> None:
    for pod in pod_templates(changed(chart)):
        assert all(pod["spec"][key] == COMMON[key] for key in ("imagePullSecrets", "tolerations"))
        assert pod["spec"]["nodeSelector"] == {"kubernetes.io/os": "linux", **COMMON["nodeSelector"]}
        assert pod["spec"]["securityContext"]["runAsNonRoot"]
        for container in pod["spec"]["containers"]:
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
            assert container["image"] in ("example.com/curve-mariadb:11.8", "example.com/curve-postgres:17")


@pytest.mark.parametrize("chart", BOTH)
def test_pod_monitor_selects_a_port_of_the_servers(chart: str) -> None:
    monitor = changed(chart)["PodMonitor"]
    pod = pod_templates(changed(chart))[0]
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    assert monitor["spec"]["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    ports = [port["name"] for container in pod["spec"]["containers"] for port in container["ports"]]
    assert monitor["spec"]["podMetricsEndpoints"][0]["port"] in ports
    assert "PodMonitor" not in default(chart)


def test_mysql_options_follow_the_durable_defaults_and_restart_the_servers() -> None:
    lines = changed(MYSQL)["ConfigMap"]["data"]["my.cnf"].splitlines()
    assert {"sync-binlog = 1", "innodb-flush-log-at-trx-commit = 1", "binlog-format = ROW"} <= set(lines)
    assert lines[-2:] == ["innodb-buffer-pool-size = 2147483648", "sql-mode = ANSI"]
    assert pod_templates(changed(MYSQL))[0]["metadata"] != pod_templates(default(MYSQL))[0]["metadata"]


def test_cloned_claim_is_the_one_that_the_stateful_set_would_create() -> None:
    claim = changed(MYSQL)["PersistentVolumeClaim-replica-1"]
    (template,) = changed(MYSQL)["StatefulSet-replica"]["spec"]["volumeClaimTemplates"]
    assert claim["metadata"]["name"] == f"{template['metadata']['name']}-curve-mariadb-replica-1"
    assert template["spec"].items() <= claim["spec"].items()
    assert (claim["spec"]["dataSource"]["name"], claim["spec"]["storageClassName"]) == ("seed", "other")


def test_uninstallation_keeps_everything_that_the_data_needs() -> None:
    kept = [default(POSTGRES)[name] for name in ("Secret", "Service-config", "Service-sync")]
    for each in (*kept, changed(MYSQL)["PersistentVolumeClaim-replica-1"]):
        assert each["metadata"]["annotations"] == {
            "helm.sh/resource-policy": "keep",
            "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
        }


@pytest.mark.parametrize(
    ("chart", "password", "message"),
    [(MYSQL, "x" * 97, "longer than 96"), (POSTGRES, "secret\n", "contains a newline")],
    ids=BOTH,
)
def test_password_that_would_break_replication_is_rejected(chart: str, password: str, message: str) -> None:
    variables = pod_templates(default(chart))[0]["spec"]["containers"][0]["env"]
    environment = {each["name"]: password for each in variables if "PASSWORD" in each["name"]}
    # Without programs to run, the script cannot change this machine.
    script = "PATH=/dev/null\n" + default(chart)["ConfigMap"]["data"]["start.sh"]
    done = subprocess.run(["bash", "-c", script], env=environment, capture_output=True, text=True, timeout=30)
    assert done.returncode == 1 and message in done.stderr.splitlines()[-1]


def test_dashboard_shows_lag_rows_and_state_of_its_own_release() -> None:
    (text,) = default(MYSQL)["ConfigMap-dashboard"]["data"].values()
    panels = json.loads(text)["panels"]
    assert {"Replication lag", "Changed rows per second", "Replication threads"} <= {each["title"] for each in panels}
    for query in (target["expr"] for panel in panels for target in panel["targets"]):
        assert query.count("mysql_") == query.count('{namespace="shop", pod=~"curve-mariadb-') > 0


def test_write_service_is_the_leader_lock_and_commits_always_wait_for_a_standby() -> None:
    config = patroni_config(default(POSTGRES))
    service = default(POSTGRES)["Service"]
    assert config["kubernetes"]["use_endpoints"] and config["scope"] == service["metadata"]["name"]
    assert service["spec"] == {"ports": config["kubernetes"]["ports"]}
    settings = config["bootstrap"]["dcs"]
    assert settings["synchronous_mode"] == "quorum" and settings["synchronous_mode_strict"]


def test_failover_values_reach_new_and_upgraded_members() -> None:
    objects = changed(POSTGRES)
    member, job = (pod["spec"]["containers"][0] for pod in pod_templates(objects))
    settings = patroni_config(objects)["bootstrap"]["dcs"]
    assert settings == yaml.safe_load(job["env"][0]["value"])
    assert settings["ttl"] == 40 and settings["postgresql"]["use_pg_rewind"] is False
    assert settings["postgresql"]["parameters"]["work_mem"] == "8MB"
    assert {"name": "PRIORITIES", "value": "2 0"} in member["env"]
    assert objects["ConfigMap"]["data"]["hook.sh"].endswith("first\nsecond\n")
    probe = member["readinessProbe"]
    assert (probe["httpGet"]["path"], probe["periodSeconds"]) == ("/read-only?lag=1GB", 7)


def test_members_may_change_only_their_own_objects() -> None:
    rules = [rule for rule in changed(POSTGRES)["Role"]["rules"] if "patch" in rule["verbs"]]
    names = {name.removeprefix(POSTGRES) for rule in rules for name in rule["resourceNames"]}
    assert names == {"", "-config", "-sync", "-failover", "-0", "-1", "-2", "-3", "-4"}


@pytest.mark.parametrize(
    ("chart", "values", "message"),
    [
        (MYSQL, {"image": {}}, "set image.registry"),
        (MYSQL, {"replcias": 2}, "replcias"),
        (MYSQL, {"fromSnapshot": {"curve-mariadb-replica-1": "seed"}}, "must name one of"),
        (POSTGRES, {"fromSnapshot": {"curve-postgres-0": "seed"}}, "needs members=1"),
        (POSTGRES, {"failover": {"retryTimeoutSeconds": 10}}, "which is 25"),
    ],
)
def test_unusable_values_are_rejected(chart: str, values: dict[str, Any], message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        render(chart, **values)


@pytest.mark.parametrize(("role", "is_applied"), [("Leader", True), ("Quorum Standby", False)])
def test_synchronous_replication_ends_only_if_the_remaining_member_is_the_primary(role: str, is_applied: bool) -> None:
    job = render(POSTGRES, members=1)["Job-settings"]
    *shell, script = job["spec"]["template"]["spec"]["containers"][0]["command"]
    members = f"curve-postgres-0\\t{role}\\ncurve-postgres-1\\tLeader\\n"
    patronictl = f'patronictl() {{ if [ "$3" = list ]; then printf "{members}"; else echo applied; fi; }}\n'
    assert (b"applied" in subprocess.run([*shell, patronictl + script], capture_output=True).stdout) == is_applied


def test_administrators_connect_only_from_inside_the_pod() -> None:
    remote = [rule.split() for rule in patroni_config(default(POSTGRES))["postgresql"]["pg_hba"] if "host" in rule]
    assert remote[0] == ["host", "all", "postgres", "all", "reject"]
    assert re.findall(r"\(account (root\S*)", default(MYSQL)["ConfigMap"]["data"]["start.sh"]) == ["root@localhost"]


def test_settings_of_patroni_are_closed_to_other_pods() -> None:
    policy = default(POSTGRES)["NetworkPolicy"]["spec"]
    member = pod_templates(default(POSTGRES))[0]
    ports = {each["name"]: each["containerPort"] for each in member["spec"]["containers"][0]["ports"]}
    peers = {each["port"]: rule.get("from") for rule in policy["ingress"] for each in rule["ports"]}
    assert ports["monitor"] == MONITOR["PORT"] and peers[ports["monitor"]] == peers[ports["patroni"]]
    assert policy["podSelector"] == {"matchLabels": member["metadata"]["labels"]} and peers[ports["postgres"]] is None
    assert peers[ports["patroni"]][0] == {"podSelector": policy["podSelector"]}
    assert "NetworkPolicy" not in render(POSTGRES, networkPolicy={"enabled": False})


@pytest.mark.parametrize("chart", [MYSQL, POSTGRES])
def test_digest_pins_every_image(chart: str) -> None:
    digest = "sha256:" + "0" * 64
    pods = pod_templates(render(chart, image={"registry": "example.com", "digest": digest}))
    assert {each["image"].partition("@")[2] for pod in pods for each in pod["spec"]["containers"]} == {digest}


def test_installer_role_covers_the_changes_that_patroni_makes_to_endpoints() -> None:
    def verbs(role: Any) -> set[str]:
        return {verb for rule in role["rules"] if "endpoints" in rule["resources"] for verb in rule["verbs"]}

    installer = yaml.safe_load((CHARTS.parent / "examples/databases/postgres-installer.yaml").read_text())
    assert verbs(default(POSTGRES)["Role"]) - {"get", "list", "watch"} <= verbs(installer)


@pytest.mark.parametrize(
    ("status", "is_ready"),
    [
        ("", True),
        ("Last_IO_Error: error reconnecting to master\nLast_SQL_Error: ", True),
        ("Last_IO_Error: Got fatal error 1236 from master: 'binlog truncated in the middle of event'", True),
        (
            "Last_IO_Error: Got fatal error 1236 from master: 'Error: connecting slave requested to start from GTID",
            False,
        ),
        ("Last_IO_Error: \nLast_SQL_Error: Could not execute Write_rows_v1 event", False),
    ],
)
def test_replica_is_ready_without_its_source_but_not_if_it_differs(status: str, is_ready: bool) -> None:
    script = 'mariadb() { echo "$STATUS"; }\n' + default(MYSQL)["ConfigMap"]["data"]["ready.sh"]
    done = subprocess.run(["bash", "-c", script], env={**os.environ, "STATUS": status}, capture_output=True)
    assert (done.returncode == 0) == is_ready


@pytest.mark.parametrize("values", [{}, {"separateNodes": True}, {"storage": {"className": "curve-local"}}], ids=str)
def test_mysql_servers_with_local_volumes_never_share_a_node(values: dict[str, Any]) -> None:
    for pod in pod_templates(render(MYSQL, **values)):
        (rule,) = pod["spec"]["affinity"]["podAntiAffinity"]
        assert rule.startswith("required" if values else "preferred")


@pytest.mark.parametrize(
    ("statement", "shown"),
    [
        ('SELECT "it\'s", md5(a1)\n  FROM t WHERE b = $12', 'SELECT "it\'s", md5(a1) FROM t WHERE b = $12'),
        ("/* it's secret */ SELECT 4711, 0xAB -- secret\nFROM t", "SELECT ?, ? FROM t"),
        (r"ALTER ROLE a PASSWORD E'\' secret'", "ALTER ROLE a PASSWORD E?"),
        ("SELECT $tag$secret$tag$", "SELECT ?"),
        ("SELECT /* /* nested */ secret */ a", "SELECT ?"),
        ("SELECT /* truncated secret", "SELECT ?"),
    ],
)
def test_reported_statement_has_no_constants_or_comments(statement: str, shown: str) -> None:
    assert MONITOR["redact"](statement) == shown


def test_volume_is_steady_only_some_time_after_a_stall() -> None:
    history = MONITOR["WriteHistory"](24, 0)
    states = []
    for now in range(80):
        if not 20 < now < 60:
            history.record_write(now)
        states.append(history.state(now))
    assert states[20:] == ["steady"] * 12 + ["unsteady"] * 13 + ["hung"] * 15 + ["unsteady"] * 13 + ["steady"] * 7
