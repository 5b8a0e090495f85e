"""The flags of sglang-router, and what becomes of each here.

This table is all that the rest of the package knows of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

import msgspec

Fate = Literal["obeyed", "different", "without effect", "refused"]


class RouterFlag(msgspec.Struct, frozen=True):
    #: with its dashes
    name: str
    fate: Fate
    #: The flags here that do the same, where they have other names. ``{}`` is the value.
    becomes: str = ""
    #: what becomes of it, if it is not simply obeyed
    says: str = ""
    default: Any = None
    #: what makes a value of its text, and how many it takes, as argparse names them
    kind: type = str
    nargs: str | int | None = None
    #: what holds where it is not given, if sglang-router then does something else
    otherwise: str = ""

    @property
    def field(self) -> str:
        """Its name in `RouterArgs`."""
        name = self.name.removeprefix("--").replace("-", "_")
        return _FIELDS.get(name, name)


#: fields of `RouterArgs` that have other names than their flags
_FIELDS = {
    "prefill": "prefill_urls",
    "decode": "decode_urls",
    "tls_cert_path": "server_cert_path",
    "tls_key_path": "server_key_path",
}


def _same(why: str, fate: Fate, flags: dict[str, Any], kind: type = str) -> Iterator[RouterFlag]:
    """Flags with one fate, by name, each with its default."""
    for name, default in flags.items():
        yield RouterFlag(name, fate, says=why, default=default, kind=kind if default is None else type(default))


_AT_ONCE = "a request goes on in another server at once"
ONLY_SGLANG = "goes on with answers of SGLang servers, and of no others"
_NOTHING_KEPT = "keeps no conversations"
_NO_CACHE = "tokenizes as SGLang does"
_NO_JWT = "reads no tokens of identity providers; --admin-api-key KEY protects the operator's routes"

FLAGS: tuple[RouterFlag, ...] = (
    # where it listens, and whom it asks
    RouterFlag(
        "--host",
        "obeyed",
        default="127.0.0.1",
        otherwise="127.0.0.1 and not 0.0.0.0, so that only this host reaches the router",
    ),
    RouterFlag("--port", "obeyed", default=30000, kind=int),
    RouterFlag("--worker-urls", "obeyed", default=[], nargs="*"),
    *_same(
        "waits for the first server as long as it takes, and asks twice a second",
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
    # where a request goes
    RouterFlag(
        "--policy",
        "obeyed",
        says="of later builds, consistent_hashing is manual here, and prefix_hash is cache_aware",
        default="cache_aware",
    ),
    RouterFlag(
        "--cache-threshold",
        "obeyed",
        default=0.3,
        kind=float,
    ),
    RouterFlag("--balance-abs-threshold", "obeyed", default=64, kind=int, otherwise="16, and not 64"),
    RouterFlag("--balance-rel-threshold", "obeyed", default=1.5, kind=float),
    *_same(
        "remembers the last two million tokens of prompts of each server",
        "without effect",
        {"--eviction-interval-secs": 60, "--max-tree-size": 1 << 26},
    ),
    RouterFlag(
        "--max-idle-secs",
        "without effect",
        says="remembers the last 262,144 routing keys",
        default=4 * 3600,
        kind=int,
    ),
    RouterFlag("--assignment-mode", "different", says="a new routing key goes to any server", default="random"),
    RouterFlag("--dp-aware", "obeyed", default=False),
    RouterFlag("--enable-igw", "without effect", says="one router serves one model", default=False),
    # pairs
    RouterFlag("--pd-disaggregation", "obeyed", says="each server says which half of a pair it is", default=False),
    *_same("there is one kind of router", "without effect", {"--mini-lb": False, "--test-external-dp-routing": False}),
    RouterFlag("--prefill", "obeyed", "--worker-urls {}", "each server says its bootstrap port", default=[], nargs="+"),
    RouterFlag("--decode", "obeyed", "--worker-urls {}", default=[], nargs=1),
    RouterFlag(
        "--bootstrap-port-annotation",
        "without effect",
        says="each server says its bootstrap port",
        default="sglang.ai/bootstrap-port",
    ),
    RouterFlag("--prefill-policy", "obeyed", says="bucket is cache_aware here"),
    RouterFlag("--decode-policy", "obeyed"),
    *_same(
        "a server that has many tokens to compute gets no more at once",
        "without effect",
        {"--bucket-adjust-interval-secs": 5, "--prefill-short-count": 2, "--prefill-length-threshold": 4096},
    ),
    # limits
    RouterFlag("--max-concurrent-requests", "obeyed", default=-1, kind=int),
    RouterFlag("--queue-size", "obeyed", default=100, kind=int),
    RouterFlag("--queue-timeout-secs", "obeyed", default=60, kind=int),
    RouterFlag(
        "--rate-limit-tokens-per-second",
        "without effect",
        says="--max-concurrent-requests limits how many requests run, and not how often they come",
        kind=int,
    ),
    RouterFlag(
        "--request-timeout-secs",
        "obeyed",
        says="with status 504, and not 500",
        kind=int,
        otherwise="no limit, and not 1800 s",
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
        otherwise="60 s, and not 180",
    ),
    # servers that fail
    RouterFlag("--retry-max-retries", "obeyed", "--max-redirects {}", default=5, kind=int),
    RouterFlag("--disable-retries", "obeyed", "--max-redirects 0", "a request ends with its server", default=False),
    *_same(
        _AT_ONCE,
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
    *_same(
        "a server that was given up is asked again after 0.5 s, and after each further loss twice as late",
        "different",
        {"--cb-timeout-duration-secs": 60, "--cb-success-threshold": 3},
    ),
    RouterFlag("--health-check-timeout-secs", "obeyed", "--lease {}", default=5, kind=int),
    RouterFlag(
        "--health-failure-threshold",
        "different",
        says="a server is lost when its process ends, or when it is silent for --health-check-timeout-secs",
        default=3,
        kind=int,
    ),
    *_same(
        "each server is asked every second, and serves again when it answers",
        "different",
        {
            "--health-check-interval-secs": 60,
            "--health-success-threshold": 2,
            "--health-check-endpoint": "/health",
            "--disable-health-check": False,
        },
    ),
    # keys and certificates
    RouterFlag("--api-key", "obeyed"),
    RouterFlag("--control-plane-api-keys", "obeyed", "--admin-api-key {}", default=[], nargs="*"),
    RouterFlag("--control-plane-audit-enabled", "without effect", says="no list of operators' orders", default=False),
    *_same(
        _NO_JWT,
        "refused",
        {"--jwt-issuer": None, "--jwt-audience": None, "--jwt-jwks-uri": None, "--jwt-role-claim": "roles"},
    ),
    RouterFlag("--jwt-role-mapping", "refused", says=_NO_JWT, default={}, nargs="*"),
    RouterFlag("--tls-cert-path", "obeyed", "--ssl-certfile {}"),
    RouterFlag("--tls-key-path", "obeyed", "--ssl-keyfile {}"),
    RouterFlag("--client-cert-path", "obeyed"),
    RouterFlag("--client-key-path", "obeyed"),
    RouterFlag("--ca-cert-paths", "obeyed", default=[], nargs="*"),
    # watching
    RouterFlag(
        "--prometheus-port",
        "obeyed",
        kind=int,
        otherwise="no port of its own, and not 29000; --enable-metrics shows them at /metrics of --port",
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
    # the model
    RouterFlag("--model-path", "obeyed"),
    RouterFlag("--tokenizer-path", "obeyed"),
    RouterFlag("--chat-template", "obeyed"),
    RouterFlag("--reasoning-parser", "obeyed"),
    RouterFlag("--tool-call-parser", "obeyed"),
    *_same(
        _NO_CACHE,
        "without effect",
        {
            "--tokenizer-cache-enable-l0": False,
            "--tokenizer-cache-l0-max-entries": 10_000,
            "--tokenizer-cache-enable-l1": False,
            "--tokenizer-cache-l1-max-memory": 50 << 20,
        },
    ),
    # other providers, tools and storage
    RouterFlag("--backend", "without effect", says=ONLY_SGLANG, default="sglang"),
    RouterFlag("--mcp-config-path", "without effect", says="calls no tools"),
    *_same(
        _NOTHING_KEPT,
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
    # those of later builds, which images may have
    RouterFlag("--connect-timeout-secs", "different", says="a server has 5 s to take a connection", kind=int),
    *_same(
        "connections are made as they are needed",
        "without effect",
        {"--pool-idle-timeout-secs": None, "--pool-max-idle-per-host": None, "--tcp-keepalive-secs": None},
        int,
    ),
    RouterFlag("--enable-wasm", "without effect", says="runs no modules", default=False),
    RouterFlag("--json-log", "without effect", says="the log is text", default=False),
)
