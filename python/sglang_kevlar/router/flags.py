"""The flags of sglang-router, and how this router handles each.

The parser, `RouterArgs`, the translation and docs/reference/flags.md are all derived from this table.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

import msgspec

Support = Literal["obeyed", "different", "without effect", "refused"]


class RouterFlag(msgspec.Struct, frozen=True):
    #: Including the leading dashes.
    name: str
    support: Support
    #: Our equivalent flags, if their names differ. ``{}`` stands for the value.
    becomes: str = ""
    #: How the flag is handled, if there is more to say than ``support``.
    remark: str = ""
    default: Any = None
    #: argparse's ``type`` and ``nargs``.
    kind: type = str
    nargs: str | int | None = None
    #: Our default, in words, if it differs from sglang-router's.
    default_text: str = ""

    @property
    def field(self) -> str:
        """The name of the flag's field in `RouterArgs`."""
        name = self.name.removeprefix("--").replace("-", "_")
        return _FIELDS.get(name, name)


#: Fields of `RouterArgs` that are named differently from their flags.
_FIELDS = {
    "prefill": "prefill_urls",
    "decode": "decode_urls",
    "tls_cert_path": "server_cert_path",
    "tls_key_path": "server_key_path",
}


def _alike(remark: str, support: Support, flags: dict[str, Any], kind: type = str) -> Iterator[RouterFlag]:
    """Rows for flags that are handled alike. ``flags`` maps each name to its default."""
    for name, default in flags.items():
        yield RouterFlag(name, support, remark=remark, default=default, kind=kind if default is None else type(default))


_NO_BACKOFF = "a request fails over to another worker immediately"
ONLY_SGLANG = "only SGLang servers are supported"
_NO_HISTORY = "conversations are not stored"
_NO_CACHE = "SGLang's own tokenization is used"
_NO_JWT = "JWT authentication is not supported; protect the admin routes with --admin-api-key KEY"

FLAGS: tuple[RouterFlag, ...] = (
    # Listen address and workers
    RouterFlag(
        "--host",
        "obeyed",
        default="127.0.0.1",
        default_text="127.0.0.1 instead of 0.0.0.0, so the router is reachable only from this host",
    ),
    RouterFlag("--port", "obeyed", default=30000, kind=int),
    RouterFlag("--worker-urls", "obeyed", default=[], nargs="*"),
    *_alike(
        "the router waits indefinitely for the first worker, polling twice a second",
        "without effect",
        {"--worker-startup-timeout-secs": 1800, "--worker-startup-check-interval": 30},
    ),
    # Kubernetes
    RouterFlag("--service-discovery", "obeyed", default=False),
    RouterFlag("--selector", "obeyed", default={}, nargs="+"),
    RouterFlag("--service-discovery-port", "obeyed", default=80, kind=int),
    RouterFlag("--service-discovery-namespace", "obeyed"),
    RouterFlag("--prefill-selector", "obeyed", default={}, nargs="+"),
    RouterFlag("--decode-selector", "obeyed", default={}, nargs="+"),
    # Routing
    RouterFlag(
        "--policy",
        "obeyed",
        remark="consistent_hashing and prefix_hash, from later builds, map to manual and cache_aware",
        default="cache_aware",
    ),
    RouterFlag(
        "--cache-threshold",
        "obeyed",
        remark="without this flag and --balance-*, cache_aware picks the worker with the lowest estimated delay",
        default=0.3,
        kind=float,
    ),
    RouterFlag("--balance-abs-threshold", "obeyed", default=64, kind=int, default_text="16 instead of 64"),
    RouterFlag("--balance-rel-threshold", "obeyed", default=1.5, kind=float),
    *_alike(
        "the router tracks about 50 million prompt tokens per worker",
        "without effect",
        {"--eviction-interval-secs": 60, "--max-tree-size": 1 << 26},
    ),
    RouterFlag(
        "--max-idle-secs",
        "without effect",
        remark="the router tracks the last 262,144 routing keys",
        default=4 * 3600,
        kind=int,
    ),
    RouterFlag("--assignment-mode", "different", remark="a new session goes to a random worker", default="random"),
    RouterFlag("--dp-aware", "obeyed", default=False),
    RouterFlag("--enable-igw", "without effect", remark="one router serves one model", default=False),
    # PD disaggregation
    RouterFlag(
        "--pd-disaggregation", "obeyed", remark="each worker reports its own prefill or decode role", default=False
    ),
    *_alike(
        "there is only one router implementation",
        "without effect",
        {"--mini-lb": False, "--test-external-dp-routing": False},
    ),
    RouterFlag(
        "--prefill", "obeyed", "--worker-urls {}", "each worker reports its bootstrap port", default=[], nargs="+"
    ),
    RouterFlag("--decode", "obeyed", "--worker-urls {}", default=[], nargs=1),
    RouterFlag(
        "--bootstrap-port-annotation",
        "without effect",
        remark="each worker reports its bootstrap port",
        default="sglang.ai/bootstrap-port",
    ),
    RouterFlag("--prefill-policy", "obeyed", remark="the policy bucket is treated as cache_aware"),
    RouterFlag("--decode-policy", "obeyed"),
    *_alike(
        "requests to a worker with a large prefill backlog are throttled",
        "without effect",
        {"--bucket-adjust-interval-secs": 5, "--prefill-short-count": 2, "--prefill-length-threshold": 4096},
    ),
    # Limits
    RouterFlag("--max-concurrent-requests", "obeyed", default=-1, kind=int),
    RouterFlag("--queue-size", "obeyed", default=100, kind=int),
    RouterFlag("--queue-timeout-secs", "obeyed", default=60, kind=int),
    RouterFlag(
        "--rate-limit-tokens-per-second",
        "without effect",
        remark="--max-concurrent-requests limits concurrency; there is no rate limit",
        kind=int,
    ),
    RouterFlag(
        "--request-timeout-secs",
        "obeyed",
        remark="returns status 504 instead of 500",
        kind=int,
        default_text="no limit instead of 1800 s",
    ),
    RouterFlag("--max-payload-size", "obeyed", default=512 << 20, kind=int),
    RouterFlag("--cors-allowed-origins", "obeyed", default=[], nargs="*"),
    RouterFlag("--request-id-headers", "obeyed", nargs="*"),
    RouterFlag(
        "--shutdown-grace-period-secs",
        "obeyed",
        "--drain-timeout {}",
        default=180,
        kind=int,
        default_text="no limit while responses make progress, instead of 180 s",
    ),
    # Worker failures
    RouterFlag("--retry-max-retries", "obeyed", "--max-redirects {}", default=5, kind=int),
    RouterFlag(
        "--disable-retries", "obeyed", "--max-redirects 0", "a request fails when its worker fails", default=False
    ),
    *_alike(
        _NO_BACKOFF,
        "without effect",
        {
            "--retry-initial-backoff-ms": 50,
            "--retry-max-backoff-ms": 30_000,
            "--retry-backoff-multiplier": 1.5,
            "--retry-jitter-factor": 0.2,
        },
    ),
    RouterFlag("--cb-failure-threshold", "obeyed", "--error-budget {}", default=10, kind=int),
    RouterFlag("--cb-window-duration-secs", "obeyed", "--error-window {}", default=120, kind=int),
    RouterFlag("--disable-circuit-breaker", "obeyed", "--error-window 0.001", default=False),
    *_alike(
        "a failed worker is retried after 0.5 s, and the delay doubles with each further failure",
        "different",
        {"--cb-timeout-duration-secs": 60, "--cb-success-threshold": 3},
    ),
    RouterFlag("--health-check-timeout-secs", "obeyed", "--lease {}", default=5, kind=int),
    RouterFlag(
        "--health-failure-threshold",
        "different",
        remark="a worker fails when its process exits, or when it is silent for --health-check-timeout-secs",
        default=3,
        kind=int,
    ),
    *_alike(
        "each worker is probed every second, and serves again as soon as it responds",
        "different",
        {
            "--health-check-interval-secs": 60,
            "--health-success-threshold": 2,
            "--health-check-endpoint": "/health",
            "--disable-health-check": False,
        },
    ),
    # Keys and certificates
    RouterFlag("--api-key", "obeyed"),
    RouterFlag("--control-plane-api-keys", "obeyed", "--admin-api-key {}", default=[], nargs="*"),
    # Not sglang-router's. It is here because RL frameworks configure the router only through `RouterArgs`.
    RouterFlag("--admin-key-optional", "obeyed", default=False, default_text="only an admin may change the workers"),
    RouterFlag("--control-plane-audit-enabled", "without effect", remark="there is no audit log", default=False),
    *_alike(
        _NO_JWT,
        "refused",
        {"--jwt-issuer": None, "--jwt-audience": None, "--jwt-jwks-uri": None, "--jwt-role-claim": "roles"},
    ),
    RouterFlag("--jwt-role-mapping", "refused", remark=_NO_JWT, default={}, nargs="*"),
    RouterFlag("--tls-cert-path", "obeyed", "--ssl-certfile {}"),
    RouterFlag("--tls-key-path", "obeyed", "--ssl-keyfile {}"),
    RouterFlag("--client-cert-path", "obeyed"),
    RouterFlag("--client-key-path", "obeyed"),
    RouterFlag("--ca-cert-paths", "obeyed", default=[], nargs="*"),
    # Observability
    RouterFlag(
        "--prometheus-port",
        "obeyed",
        kind=int,
        default_text="no dedicated port instead of 29000; --enable-metrics serves /metrics on --port",
    ),
    RouterFlag("--prometheus-host", "obeyed"),
    RouterFlag(
        "--prometheus-duration-buckets",
        "obeyed",
        "--bucket-time-to-first-token {} --bucket-e2e-request-latency {}",
        kind=float,
        nargs="+",
    ),
    RouterFlag("--log-level", "obeyed"),
    RouterFlag("--log-dir", "obeyed"),
    RouterFlag("--enable-trace", "obeyed", default=False),
    RouterFlag("--otlp-traces-endpoint", "obeyed", default="localhost:4317"),
    # Model
    RouterFlag("--model-path", "obeyed"),
    RouterFlag("--tokenizer-path", "obeyed"),
    RouterFlag("--chat-template", "obeyed"),
    RouterFlag("--reasoning-parser", "obeyed"),
    RouterFlag("--tool-call-parser", "obeyed"),
    *_alike(
        _NO_CACHE,
        "without effect",
        {
            "--tokenizer-cache-enable-l0": False,
            "--tokenizer-cache-l0-max-entries": 10_000,
            "--tokenizer-cache-enable-l1": False,
            "--tokenizer-cache-l1-max-memory": 50 << 20,
        },
    ),
    # Other backends, tools and storage
    RouterFlag("--backend", "without effect", remark=ONLY_SGLANG, default="sglang"),
    RouterFlag("--mcp-config-path", "without effect", remark="the router does not call tools"),
    *_alike(
        _NO_HISTORY,
        "without effect",
        {
            "--history-backend": "memory",
            "--oracle-wallet-path": None,
            "--oracle-tns-alias": None,
            "--oracle-connect-descriptor": None,
            "--oracle-username": None,
            "--oracle-password": None,
            "--oracle-pool-min": 1,
            "--oracle-pool-max": 16,
            "--oracle-pool-timeout-secs": 30,
            "--postgres-db-url": None,
            "--postgres-pool-max": 16,
            "--redis-url": None,
            "--redis-pool-max": 16,
            "--redis-retention-days": 30,
        },
    ),
    # Flags of later sglang-router builds, which container images may include
    RouterFlag("--connect-timeout-secs", "different", remark="the connect timeout is always 5 s", kind=int),
    *_alike(
        "connections are opened on demand",
        "without effect",
        {"--pool-idle-timeout-secs": None, "--pool-max-idle-per-host": None, "--tcp-keepalive-secs": None},
        int,
    ),
    RouterFlag("--enable-wasm", "without effect", remark="WASM modules are not supported", default=False),
    RouterFlag("--json-log", "without effect", remark="logs are plain text", default=False),
    # Flags that sgl-router needs for --policy session_aware
    RouterFlag("--chat-routing", "without effect", remark="all policies are always available"),
    RouterFlag("--no-tokenizer", "without effect", remark="use --router-mode relay instead", default=False),
)
