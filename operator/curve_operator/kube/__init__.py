"""The kube package."""
