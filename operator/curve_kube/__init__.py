"""The Kubernetes API client that the operator and the CSI drivers share."""
