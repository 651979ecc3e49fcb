"""The operator process that runs the controllers.

`process` acquires the leader Lease and starts everything else. `watches` and `owned_watches` turn Kubernetes events
into reconcile requests, `namespaces` tracks the accessible namespaces, and `ownership` keeps several operator
installations from managing the same resource.
"""
