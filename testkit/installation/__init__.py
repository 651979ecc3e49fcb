"""Install Curve on the test cluster, and use it through PVCs, pods and the kubectl plugin."""
