"""Check that pods with `hostUsers: false` can use block and shared PVCs, and that all pods see the same owners.

The cluster must have been created with `--recent-runtime`.
"""

from typing import Any

from testkit.installation.install import FILES_CLASS, STORAGE_CLASS, XFS_CLASS
from testkit.installation.workload import Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.progress import Progress

CLAIMS = {"userns-ext4": STORAGE_CLASS, "userns-xfs": XFS_CLASS, "userns-shared": FILES_CLASS}
"""The class of each PVC. Each is mounted at /NAME."""
# Root and another user each create a file, and root gives one away. The other user may not write to root's file.
_WRITE = """
as_user() { setpriv --reuid=1000 --regid=2000 --clear-groups "$@"; }
mkdir -m 777 files; chmod g-s files
echo root > files/by-root
as_user sh -c 'echo user > files/by-user'
echo given > files/given; chown 1234:5678 files/given
if as_user sh -c 'echo denied >> files/by-root' 2> /dev/null; then exit 1; fi
sync files/*
"""
_LIST = 'for file in files/*; do echo $file $(stat -c %u:%g "$file") $(cat "$file"); done'
_EXPECTED = ["files/by-root 0:0 root", "files/by-user 1000:2000 user", "files/given 1234:5678 given"]


def _pod(name: str, node: str, script: str, *, host_users: bool) -> dict[str, Any]:
    """Return a pod that prints the ID on the node of its user 0, and then runs `script` in each PVC."""
    in_each = "".join(f"cd /{each}\n{script}\n" for each in CLAIMS)
    made = pod(name, "", f"read _ first _ < /proc/self/uid_map; echo $first\n{in_each}", node=node)
    spec = made["spec"]
    spec["hostUsers"] = host_users
    spec["volumes"] = [{"name": each, "persistentVolumeClaim": {"claimName": each}} for each in CLAIMS]
    spec["containers"][0]["volumeMounts"] = [{"name": each, "mountPath": f"/{each}"} for each in CLAIMS]
    return made


def run(box: KubeCluster, progress: Progress) -> None:
    """Write from a user namespace on one node, and read on the others with and without one."""
    work = Workload(box)
    first, second, third = (node.name for node in box.nodes())

    def check(name: str, node: str, script: str, expected: list[str], *, host_users: bool) -> None:
        box.apply(_pod(name, node, script, host_users=host_users))
        root_on_node, *lines = work.finish(name, 300).splitlines()
        assert (root_on_node == "0") == host_users, f"user 0 of pod {name} has the ID {root_on_node} on its node"
        assert lines == expected * len(CLAIMS), f"pod {name} printed {lines} instead of {expected} for each PVC"
        progress.log(f"pod {name} on {node}, whose user 0 is {root_on_node} there, saw in each PVC: {expected}")
        work.delete(f"pod/{name}")

    for name, storage_class in CLAIMS.items():
        mode = "ReadWriteMany" if storage_class == FILES_CLASS else "ReadWriteOnce"
        box.apply(claim(name, mode=mode, storage_class=storage_class))
    check("userns-writer", first, _WRITE + _LIST, _EXPECTED, host_users=False)
    check("userns-host-reader", second, _LIST, _EXPECTED, host_users=True)
    check("userns-reader", third, _LIST, _EXPECTED, host_users=False)
    work.delete(*(f"pvc/{name}" for name in CLAIMS))
