"""Collect the state of a cluster and diagnose it, for the command line, the dashboard and support bundles.

- `model`, `kube`, `samples`: the collected state, which can be stored as JSON.
- `collect`, `convert`, `volume_sources`, `assemble`: read the state from the MDS and from the daemons' metrics.
- `rates`, `rules`, `findings`, `causes`, `latency`, `chain`, `explain`, `impact`, `protection`, `restore_points`,
  `pool_usage`: pure functions of one or two states.
- `report`, `catalog`: their results, and the fixed texts and thresholds of the findings.
- `render`, `bundle`, `redaction`: terminal output and support bundles.

A *claim* is a PersistentVolumeClaim or, outside Kubernetes, a volume. A *finding* is one reported problem. A *scrape*
is the metrics of one daemon at one moment. A *tenant* is a user who may see only some namespaces.

Nothing in this package depends on Linux, because `kubectl curve` runs it on the administrator's computer.
"""
