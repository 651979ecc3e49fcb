"""The controllers: `cluster` and `filesystem` reconcile the custom resources, and `node_certificates` signs CSRs."""
