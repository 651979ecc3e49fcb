"""Collect the state of a cluster and diagnose it, for the command line, the dashboard and support bundles.

- `model`, `kube`, `samples`: the collected state, which can be stored as JSON.
- `collect`: reads the state from the MDS and from the daemons' metrics.
- `rates`, `findings`, `explain`, `impact`: pure functions of one state, or of two consecutive ones.
- `report`, `catalog`: their results, and the fixed texts of the findings.
- `render`, `bundle`: terminal output and support bundles.

Nothing in this package depends on Linux, because `kubectl curve` runs it on the administrator's computer.
"""
