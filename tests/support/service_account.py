"""Helpers for testing Kubernetes clients against a local server."""

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from kubernetes.aio.client import Configuration
from kubernetes.aio.config import incluster_config

from curve_kube.credentials import ConfigurationLoader
from curve_operator.pki import authority


def serving_context(account: Path) -> ssl.SSLContext:
    """Write a new CA to `account`/ca.crt, and return a server context for 127.0.0.1 that it has signed."""
    now = datetime.now(UTC)
    ca = authority.new_authority("kubernetes", now)
    pair = authority.issue(ca, "kube-apiserver", ["127.0.0.1"], now)
    (account / "ca.crt").write_bytes(ca.bundle())
    (account / "server.pem").write_bytes(pair.cert + pair.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(account / "server.pem")
    return context


def after_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    """Advance the clock by which the client library decides to reread the token."""
    later = SimpleNamespace(now=lambda: datetime.now() + timedelta(seconds=61))
    monkeypatch.setattr(incluster_config, "datetime", SimpleNamespace(datetime=later, timedelta=timedelta))


def without_tls(port: int | None) -> ConfigurationLoader:
    """Return the configuration for a local HTTP server that asks for no credentials."""
    return lambda: Configuration(host=f"http://127.0.0.1:{port}")
