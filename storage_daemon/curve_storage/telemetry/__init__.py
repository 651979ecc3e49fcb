"""Logs, metrics and health checks that every Curve process provides.

- `logs`: structured JSON logs, with rate limiting and redaction of secrets.
- `metrics`: the process's Prometheus registry.
- `latencies`: histograms that are cheap enough to update for every I/O request.
- `scraped`: metrics that are computed when they are scraped.
- `loop_lag`: the lag of the event loop.
- `loops`: the background loops that hang or fail.
- `claims`: the labels that name the PVC of a series.
- `credentials`: the report on the certificates and token keys that are in effect.
- `http`: the endpoint that serves /metrics, /healthz, /readyz and /credentials.
"""
