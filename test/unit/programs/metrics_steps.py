"""Runs the named steps in order. Steps do their own imports: prometheus_client picks its mode when imported."""

import contextlib
import os
import sys
import time
from types import SimpleNamespace


class Steps:
    def start(self) -> None:
        from sglang_kevlar.observability.metrics import PrometheusMetrics

        self.metrics = PrometheusMetrics(range(2))

    def scrape(self) -> None:
        from prometheus_client import CollectorRegistry, generate_latest, multiprocess

        registry = CollectorRegistry()
        multiprocess.MultiProcessCollector(registry)
        rendered = generate_latest(registry)
        print((self.metrics.page(rendered) if hasattr(self, "metrics") else rendered).decode())

    def record_every_metric(self) -> None:
        self.metrics.failover(0, "signal", 0.02)
        self.metrics.redirect(0)
        self.metrics.redirect(0)
        self.metrics.resumed(0.03, 500, 70)
        self.metrics.refused("no_group")
        self.metrics.hold(1.5)
        self.metrics.held(3)
        self.metrics.formed(1, "reformed", 0.75)
        self.metrics.formed(1, "reformed", 0.5)
        self.metrics.weight_transfer("changed", 0, 9.0)
        self.metrics.weight_transfer("done", 5000, 2.0)
        self.metrics.group(0, ready=False, epoch=4)
        self.metrics.group(1, ready=True, epoch=2)
        self.metrics.requests({0: 7, 1: 5})
        self.metrics.requests({1: 5})
        import msgspec

        from sglang_kevlar.kv.replication.protocol import ShadowCounters
        from sglang_kevlar.kv.replication.status import ShadowReader
        from sglang_kevlar.observability.metrics import shadow_gauges

        file_name = os.environ["PROMETHEUS_MULTIPROC_DIR"] + "/counters"
        paths = SimpleNamespace(shadow_counters=lambda *at: file_name)
        with open(file_name, "wb") as file:
            file.write(
                msgspec.json.encode(ShadowCounters(lag_tokens=9, lag_ms=250.0, token_bytes=4, lookups=3, hits=2))
            )
        self.metrics.kv(1, shadow_gauges(ShadowReader(SimpleNamespace(tp_size=1, pp_size=1), paths).status(1, 2)))

    def record_rare_events(self) -> None:
        """The metrics that have no series until their event happens."""
        from sglang_kevlar.observability.metrics import CONDITIONS

        for name, (_, labels) in CONDITIONS.items():
            self.metrics.conditions(name, {labels})
        self.metrics.siblings(1, {"pod-1": 1}, {})
        self.metrics.hosts([{"id": 0, "host": "host", "link": "local"}])
        self.metrics.queue_move(0)
        self.metrics.recovered(0, "reset", "")

    def join_groups(self) -> None:
        self.metrics.group(7, ready=True, epoch=3)
        self.metrics.kv(8, {})

    def record_events(self) -> None:
        self.metrics.failover(7, "network", 0.02)
        self.metrics.failover(8, "left", 0.02)
        self.metrics.redirect(7)
        self.metrics.refused("poison")
        self.metrics.hold(1.5)
        self.metrics.formed(1, "warm", 2.0)
        self.metrics.weight_transfer("failed", 0, 9.0)
        self.metrics.resumed(0.03, 500, 70)

    def record_alarming_events(self) -> None:
        self.metrics.refused("no_group")
        for _ in range(5):
            self.metrics.failover(1, "exit", 0.01)

    def join_pods(self) -> None:
        self.metrics.hosts([{"id": 7, "host": "node-a", "link": "http"}, {"id": 8, "host": "node-b", "link": "http"}])

    def replace_pod_7(self) -> None:
        self.metrics.hosts([{"id": 7, "host": "node-b", "link": "http"}, {"id": 8, "host": "node-b", "link": "http"}])

    def wait_an_hour(self) -> None:
        from sglang_kevlar.core import clock

        clock.monotonic = lambda: time.monotonic() + 3600

    def report_load(self) -> None:
        load = SimpleNamespace(num_running_reqs=3, num_waiting_reqs=4, token_usage=0.5, gen_throughput=60.0)
        for group in (0, 7, 8):
            self.metrics.group(group, ready=True, epoch=1)
        self.metrics.load(7, "pod-7", "llama", load)
        self.metrics.load(8, "pod-8", "llama", load)

    def hold_requests(self) -> None:
        self.metrics.frontend_queue("llama", 26)

    def release_requests(self) -> None:
        self.metrics.frontend_queue("llama", 0)

    def remove_group_8(self) -> None:
        self.metrics.group(8, ready=False, epoch=1)
        self.metrics.left(8)
        self.metrics.keep([0, 1, 7])

    def keep_own_groups(self) -> None:
        self.metrics.keep([0, 1])

    def advance_wall_clock(self) -> None:
        real = time.time
        time.time = lambda: real() + 3600

    def set_gauges(self) -> None:
        self.metrics.held(7)
        self.metrics.group(1, ready=True, epoch=9)

    def record_failover(self) -> None:
        self.metrics.failover(1, "hang", 1.0)

    def crash(self) -> None:
        os._exit(1)

    def set_directory_after_import(self) -> None:
        import prometheus_client  # noqa: F401

        os.environ["PROMETHEUS_MULTIPROC_DIR"] = os.environ["LATE_DIRECTORY"]

    def install_files(self) -> None:
        from sglang_kevlar.upstream import metrics_files

        metrics_files.install()

    def record_failover_in_child(self) -> None:
        if (child := os.fork()) == 0:
            self.record_failover()
            self.crash()
        os.waitpid(child, 0)

    def fill_disk(self) -> None:
        self.install_files()
        from prometheus_client import Counter, Histogram

        self.answers = Counter("answers", "Answers.", ("kind",))
        self.answers.labels("first").inc()
        self.filler = os.environ["PROMETHEUS_MULTIPROC_DIR"] + "/fill"
        with open(self.filler, "wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(4096))
        self.waits = Histogram("waits", "Waits.")

    def count(self) -> None:
        """3,000 label values need more space than a metrics file has at first."""
        for number in range(3000):
            self.answers.labels(number).inc()
        self.answers.labels("first").inc()
        self.waits.observe(1)

    def free_disk(self) -> None:
        from sglang_kevlar.core import clock
        from sglang_kevlar.upstream import metrics_files

        os.truncate(self.filler, 0)
        clock.monotonic = lambda: time.monotonic() + metrics_files.RETRY_INTERVAL_S


steps = Steps()
for step in sys.argv[1:]:
    getattr(steps, step)()
