"""The drivers' use of the Kubernetes API: node lookups (`nodes`) and node certificates (`node_certificate`)."""
