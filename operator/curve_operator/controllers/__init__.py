"""The controllers: `cluster` and `filesystem` reconcile the custom resources, and `node_certificates` signs CSRs.

`changes` has the changes to Kubernetes objects that the first two share.
"""
