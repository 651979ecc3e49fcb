#!/bin/bash
# Check the test cluster on cgroup v2: start one node, run a pod, power the node off, and tear everything down.
# run.sh runs this script in a virtual machine.
set -euo pipefail
trap 'echo "FAILED: $BASH_COMMAND" >&2' ERR

top=/sys/fs/cgroup/curve-box
cluster() { python -m e2e.testcluster "$@"; }

echo "Linux $(uname -r), $(stat -f -c %T /sys/fs/cgroup), PID 1 is $(cat /proc/1/comm)"
test -e /sys/fs/cgroup/cgroup.controllers
cluster up --nodes 1 --bare
KUBECONFIG=$(cluster kubeconfig)
export KUBECONFIG PATH=$CURVE_CACHE/bin:$PATH

if [[ -d /run/systemd/system ]]; then
    # A reload makes systemd disable the controllers that it does not need itself, if the kernel allows that.
    systemctl daemon-reload
fi
test "$(cat $top/node-1/cgroup.controllers)" = "$(cat /sys/fs/cgroup/cgroup.controllers)"

kubectl create -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: check}
spec:
  containers:
    - name: main
      image: localhost/curve-workload:dev
      command: [sleep, infinity]
      resources: {limits: {memory: 64Mi}}
END
kubectl wait --for=condition=Ready --timeout=180s pod/check
kubectl get pods --all-namespaces
limit=$(kubectl exec check -- cat /sys/fs/cgroup/memory.max)
echo "The pod's memory.max is $limit"
test "$limit" = $((64 << 20))
# The DNS server runs on the same node, so this also tests the translation of Service addresses on the bridge.
kubectl exec check -- getent hosts kubernetes.default.svc.cluster.local

cluster node stop 1
test ! -e $top/node-1
cluster down
test ! -e $top
test -z "$(ip netns list)"
test -z "$(pgrep 'kube|etcd')$(pgrep containerd)$(pgrep 'coredns|pause')"
echo "PASSED"
