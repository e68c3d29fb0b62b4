"""The coordinator's Prometheus metrics. Labels have low cardinality, and identify only admitted verifiers."""

import math
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector

_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE"})
_BUCKET_SECONDS: Final = (0.005, 0.025, 0.1, 0.5, 2.5, 10, 60)


class PrometheusMetrics:
    """The metrics of one coordinator."""

    def __init__(self) -> None:
        self.registry = registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        self.connections = Gauge("sentinel_connections", "Open connections.", registry=registry)
        self.listings = Gauge("sentinel_listings", "Machines that are online.", ["role"], registry=registry)
        self.stalled_jobs = Gauge("sentinel_stalled_jobs", "Jobs whose next record is overdue.", registry=registry)
        self.audits = Gauge("sentinel_audits", "Audits in recent jobs.", ["verifier", "state"], registry=registry)
        self.unruled_reports = Gauge("sentinel_unruled_reports", "Reports without a ruling.", registry=registry)
        self.disk_free = Gauge("sentinel_disk_free_bytes", "Free space in the data directory.", registry=registry)
        self.faucet_payouts_left = Gauge(
            "sentinel_faucet_payouts_left", "New members that the faucet's gas can fund today.", registry=registry
        )
        self.faucet_payouts_left.set(math.nan)  # Without a faucet, the gauge stays NaN.
        self.refusals = Counter(
            "sentinel_refusals", "Connections and requests that a limit has ended.", ["reason"], registry=registry
        )
        self._requests = Counter("sentinel_requests", "Requests.", ["method", "route", "status"], registry=registry)
        self._seconds = Histogram(
            "sentinel_request_seconds",
            "Time of a request.",
            ["method", "route"],
            buckets=_BUCKET_SECONDS,
            registry=registry,
        )
        self._received = Counter("sentinel_received_bytes", "Bytes of requests' bodies.", ["route"], registry=registry)
        self._sent = Counter("sentinel_sent_bytes", "Bytes of responses' bodies.", ["route"], registry=registry)

    def count_request(
        self, method: str, route: str, *, status: int, seconds: float, received_bytes: int, sent_bytes: int
    ) -> None:
        """Count a request that has ended. `route` is a template, such as /jobs/{job}/feed."""
        method = method if method in _METHODS else "other"
        self._requests.labels(method, route, status).inc()
        self._seconds.labels(method, route).observe(seconds)
        if received_bytes:
            self._received.labels(route).inc(received_bytes)
        if sent_bytes:
            self._sent.labels(route).inc(sent_bytes)
