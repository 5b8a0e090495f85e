"""The flags of SGLang-Kevlar. Each is declared once, as a field of `KevlarArgs`.

The field gives the flag's name, type and default. Its `Flag` annotation gives the help text, the validator, and whether
a remote worker group and a router in relay mode obey the flag. `config.cli` and `cluster.join_config` build their
parsers from these. The validators are in `config.flag_values` and `config.address_flags`.
"""

# No `from __future__ import annotations`: msgspec would evaluate every `Flag` again whenever it lists the fields.

import os
from collections.abc import Callable
from typing import Annotated, Any, Literal

import msgspec

from sglang_kevlar.config import address_flags, feature_names, flag_values
from sglang_kevlar.core.settings import Policy

#: Environment variable that holds the cluster key. Defined here because `config.keys` imports ZMQ.
KEY_ENVIRONMENT = "SGLANG_KEVLAR_CLUSTER_KEY"
#: Environment variable that turns the detection of slow worker groups off.
NO_SLOW_DETECTION_ENVIRONMENT = "SGLANG_KEVLAR_DISABLE_SLOW_DETECTION"
#: Environment variable that gives the value of --fleet, if the flag is not given.
FLEET_ENVIRONMENT = "SGLANG_KEVLAR_FLEET"
#: Environment variable that gives the value of --siblings, if the flag is not given.
SIBLINGS_ENVIRONMENT = "SGLANG_KEVLAR_SIBLINGS"
#: The same for --host-label and --zone. Kubernetes' downward API leaves one empty if the pod lacks the label.
HOST_LABEL_ENVIRONMENT = "SGLANG_KEVLAR_HOST_LABEL"
ZONE_ENVIRONMENT = "SGLANG_KEVLAR_ZONE"
#: Without --drain-timeout, a drain ends once no response has made progress for so many seconds.
DEFAULT_DRAIN_TIMEOUT_S = 60.0


class Flag(msgspec.Struct, frozen=True):
    """What the parsers need to know about a flag, beyond the type and default of its field."""

    help: str
    #: Returns an error message for an invalid value, otherwise None. It gets only values that are set.
    check: Callable[[Any], str | None] = lambda _: None
    metavar: str = ""
    #: The default as --help shows it. Empty: the field's default.
    default_text: str = ""
    #: Parses each value of a flag that takes several.
    parse_item: Callable[[str], Any] = str
    #: How `launch_worker_group` treats the flag. "rejected": the flag is for servers only. "own": it describes the
    #: group's host, so the frontend's value is never used. "inherited": it defaults to the frontend's value.
    remote: Literal["rejected", "own", "inherited"] = "rejected"
    #: Whether a router in relay mode obeys the flag. If not, such a router warns that the flag has no effect.
    relay_mode: bool = False


def fleet_from_environment() -> bool:
    """Whether the environment says that this server is one of a fleet. Raises ValueError for an unknown value."""
    text = os.environ.get(FLEET_ENVIRONMENT, "")
    value = text.strip().strip("\"'").lower()  # `docker run --env-file` keeps quotes
    if value in ("on", "1", "true", "yes"):
        return True
    if value in ("", "off", "0", "false", "no"):
        return False
    raise ValueError(f"environment variable {FLEET_ENVIRONMENT}: must be on or off, got {text!r}")


#: by field of `KevlarArgs`: the environment variable that gives its default
VARIABLES = {"siblings": SIBLINGS_ENVIRONMENT, "host_label": HOST_LABEL_ENVIRONMENT, "zone": ZONE_ENVIRONMENT}


def from_environment(field: str) -> str | None:
    """``field``: one of `VARIABLES`. Raises ValueError for an invalid value."""
    value = os.environ.get(VARIABLES[field], "").strip().strip("\"'")
    if value and (problem := FLAGS[field].check(value)):
        raise ValueError(f"environment variable {VARIABLES[field]}: {problem}")
    return value or None


class KevlarArgs(msgspec.Struct, frozen=True, kw_only=True):
    """The validated flags of SGLang-Kevlar. Times are in seconds.

    Users have stored these names. A deleted field gets a row in `config.deleted_settings`.
    """

    worker_groups: Annotated[
        int,
        Flag(
            "Number of model replicas (worker groups) on this host, including standbys. Each uses --tp-size x "
            "--pp-size devices. With a single group, requests wait for its restart after a crash. 0 runs no replica on "
            "this host, and requires --listen or --worker-urls.",
            flag_values.at_least(0),
            default_text="as many as fit, at most 2",
            relay_mode=True,
        ),
    ] = 2
    standby_groups: Annotated[
        int,
        Flag(
            "Number of worker groups that stay idle until another group fails.",
            flag_values.at_least(0),
        ),
    ] = 0
    # See `kv.disaggregation.roles`.
    prefill_groups: Annotated[
        int,
        Flag(
            "Number of worker groups that prefill for the others (PD disaggregation). If all groups of one role fail, "
            "the rest do both jobs. 0: every group does both.",
            flag_values.at_least(0),
        ),
    ] = 0
    run_dir: Annotated[
        str | None,
        Flag(
            "Private directory for sockets and runtime state, removed on exit. Default: a new directory under the "
            "system's temporary directory.",
            flag_values.not_empty,
            remote="own",
        ),
    ] = None
    drain_timeout: Annotated[
        float | None,
        Flag(
            "How long in-flight requests may run after SIGTERM. The server rejects new requests and exits when the "
            "last response is complete. Requests that take longer fail with an error that tells clients to retry. A "
            "remote worker group exits once its requests have migrated to other groups. Default: no limit, until no "
            f"response has made progress for {DEFAULT_DRAIN_TIMEOUT_S:g} s, or a start fails while no group serves.",
            flag_values.non_negative_seconds,
            remote="own",
            relay_mode=True,
        ),
    ] = None
    stop_grace: Annotated[
        float,
        Flag(
            "Treat a worker group as failed when one of its processes has been stopped (SIGSTOP) for this long.",
            flag_values.positive_seconds,
            remote="inherited",
        ),
    ] = 0.25
    hang_timeout: Annotated[
        float,
        Flag(
            "Treat a worker group as hung when a forward pass takes longer than this plus --hang-per-ktoken per 1,000 "
            "tokens in the batch, or when an idle rank or the detokenizer stops polling for work for this long. A "
            "frontend whose event loop stalls for this long (at least 10 s) is replaced. A process that is using or "
            "waiting for a CPU gets up to four times as long. If neither this flag nor --hang-per-ktoken is changed, a "
            "rank that waits for its GPU counts as hung after this time plus ten times the measured duration of a "
            "similar batch.",
            flag_values.positive_seconds,
            remote="inherited",
            relay_mode=True,
        ),
    ] = 30.0
    hang_per_ktoken: Annotated[
        float,
        Flag(
            "Extra seconds per 1,000 tokens in a batch before a forward pass counts as hung (see --hang-timeout).",
            flag_values.non_negative_seconds,
            remote="inherited",
            relay_mode=True,
        ),
    ] = 10.0
    start_timeout: Annotated[
        float,
        Flag(
            "Restart a worker group that is not ready this long after its start. Time in which a download or a kernel "
            "compilation makes progress does not count.",
            flag_values.positive_seconds,
            remote="inherited",
        ),
    ] = 1800.0
    hold_timeout: Annotated[
        float,
        Flag(
            "How long a request or a control call waits while no worker group is available. It then gets 503 with "
            "Retry-After, or an error event if its stream has started.",
            flag_values.non_negative_seconds,
            default_text="2.5 times a worker group's measured start, up to --start-timeout (1800), and at least 60, "
            "or 600 with a single group and no --listen",
            relay_mode=True,
        ),
    ] = 60.0
    hold_queue: Annotated[
        int,
        Flag(
            "Maximum number of requests waiting for a worker group. Further requests get 503 immediately.",
            flag_values.at_least(0),
            relay_mode=True,
        ),
    ] = 4096
    # Read it through `in_fleet`. See `core.fleet`.
    fleet: Annotated[
        Literal["on", "off"] | None,
        Flag(
            "on: this server is one of several behind a router that retries. While none of its worker groups serves, "
            "requests whose response has not begun get 503 after 5 s, and the platform replaces a server that cannot "
            "restart sooner. A poison request gets 400. off: requests wait for the restart. Default: the value of "
            f"{FLEET_ENVIRONMENT}, else off, or on if SGLANG_KEVLAR_REPLACE=auto started this server."
        ),
    ] = None
    # See `siblings`.
    siblings: Annotated[
        str | None,
        Flag(
            "HTTP addresses of identical servers, usually one headless Service; they may include this one. While this "
            "server has no healthy worker group, its requests run on theirs. Implies --fleet on. Default: the value of "
            f"{SIBLINGS_ENVIRONMENT}.",
            address_flags.usable_siblings,
            metavar="HOST:PORT[,...]",
        ),
    ] = None
    zone: Annotated[
        str | None,
        Flag(
            "Availability zone of this server. KV cache is never replicated to a sibling in another zone. Default: the "
            f"value of {ZONE_ENVIRONMENT}.",
            address_flags.usable_name,
            metavar="NAME",
        ),
    ] = None
    sibling_kv: Annotated[
        Literal["on", "off"],
        Flag(
            "on: with --siblings and a cluster key, the KV cache is replicated to a sibling over the network. off: it "
            "stays on this server, and a sibling recomputes the context of each request that it takes."
        ),
    ] = "on"
    max_redirects: Annotated[
        int,
        Flag(
            "Maximum number of failovers per request; a request that needs more ends with an error. Those caused by "
            "maintenance, load, a poison request or an outage of several worker groups do not count.",
            flag_values.at_least(0),
            relay_mode=True,
        ),
    ] = 8
    poison_deaths: Annotated[
        int,
        Flag(
            "Number of similar crashes that a request must be in before it is rejected as a poison request. It must "
            "also crash a group while it runs alone, which usually takes one or two more. After an exception, the "
            "scheduler may identify it at once.",
            flag_values.at_least(1),
            relay_mode=True,
        ),
    ] = 2
    error_budget: Annotated[
        int,
        Flag(
            "Treat a worker group as failed after this many requests within --error-window failed on it and then "
            "succeeded on another group. Requests from the same API call, or with the same prompt, count once.",
            flag_values.at_least(1),
            relay_mode=True,
        ),
    ] = 8
    error_window: Annotated[
        float,
        Flag(
            "Seconds over which --error-budget counts failed requests.", flag_values.positive_seconds, relay_mode=True
        ),
    ] = 30.0
    warm_start: Annotated[
        Literal["auto", "off"],
        Flag(
            "auto: fork ranks and detokenizers from a process that has imported SGLang, so that restarts skip the "
            "imports. It uses about 600 MB per worker group, mostly shared with the ranks. If it cannot fork, the log "
            "says why. off: every start imports SGLang.",
            remote="inherited",
        ),
    ] = "auto"
    # See `rank_reuse.reform_method`.
    reform: Annotated[
        Literal["auto", "on", "off"],
        Flag(
            "GPUs only. on: replace only a crashed rank, while the others keep their processes and weights (only "
            "partly verified on GPUs). auto, off: restart the whole group. For CPUs, see --next-epoch.",
            remote="inherited",
        ),
    ] = "auto"
    spare_ranks: Annotated[
        int,
        Flag(
            "Number of spare ranks per worker group, on GPUs with --reform on. The first is for rank 0, the second for "
            "rank 1, and so on. Each holds one weight shard on that rank's device.",
            flag_values.at_least(0),
            remote="inherited",
        ),
    ] = 0
    disable_features: Annotated[
        tuple[str, ...],
        Flag(
            f"Optional features to turn off: {', '.join(feature_names.REASONS)}.",
            feature_names.problem,
            metavar="NAME",
            parse_item=lambda name: name.strip(" ,").lower().replace("_", "-"),
            remote="inherited",
        ),
    ] = ()
    # See `devices`.
    device_failover: Annotated[
        Literal["on", "off"],
        Flag(
            "on: quarantine a GPU or node that fails permanently, and restart its worker group on spare GPUs, on the "
            "surviving GPUs of other broken groups, or on fewer GPUs. off: always restart on the same GPUs.",
            remote="inherited",
        ),
    ] = "on"
    spare_gpus: Annotated[
        tuple[int, ...],
        Flag(
            "Idle GPUs of this host that may replace failed GPUs. They are numbered as for --base-gpu-id.",
            lambda indices: flag_values.at_least(0)(min(indices, default=0)),
            metavar="INDEX",
            parse_item=int,
            remote="own",
        ),
    ] = ()
    node_grace: Annotated[
        float | None,
        Flag(
            "How long a multi-node worker group waits for a lost node before it restarts without that node. Without "
            "this flag, the group restarts on its remaining nodes after --lease. It then waits as long as its last "
            "start took (at least 60 s) before it quarantines the lost node and uses a spare node. A group that has "
            "never started waits for --start-timeout.",
            flag_values.non_negative_seconds,
        ),
    ] = None
    # See `runtime.supervisor.warm_standby`.
    next_epoch: Annotated[
        Literal["auto", "on", "off"],
        Flag(
            "Keep a warm standby for each worker group, which takes over at once after a crash and uses a few hundred "
            "MB. auto: on CPUs only. on: also on GPUs, with --keep-kv on (tested on a simulated GPU only). off: no "
            "standby, not even for the frontend.",
            remote="inherited",
        ),
    ] = "auto"
    # See `kv.persistent`.
    keep_kv: Annotated[
        Literal["auto", "on", "off"],
        Flag(
            "How a rank's KV cache survives a crash. auto: by replication to host memory. on: in a persistent KV pool, "
            "for models with only full attention; on GPUs the weights persist too (tested on a simulated GPU only). "
            "off: a new rank starts with an empty cache.",
            remote="inherited",
        ),
    ] = "auto"
    restart_backoff: Annotated[
        float,
        Flag(
            "Delay before the first restart of a failed worker group. The delay doubles with each further failure; a "
            "delay of 0 is followed by 0.5 s. A group on this host restarts without delay if it had delivered tokens "
            "before it failed, requests are waiting, and no other group is serving.",
            flag_values.non_negative_seconds,
            remote="inherited",
            relay_mode=True,
        ),
    ] = 0.5
    restart_backoff_max: Annotated[
        float,
        Flag(
            "Maximum delay between restarts of a worker group.",
            flag_values.non_negative_seconds,
            remote="inherited",
            relay_mode=True,
        ),
    ] = 30.0
    give_up_after: Annotated[
        float,
        Flag(
            "Once no worker group of this launch has served for this long, the next failed start ends the launch with "
            "exit status 1, so that a restart policy replaces it. Waiting requests get 503. It ends after 60 s if only "
            "a new launch can load the model's files and nothing was changed at run time, and with --fleet on at each "
            "group's second failed start. The launch keeps retrying "
            "while other GPUs or layouts are left to try, a node is awaited, or a drain or a quarantine holds a group. "
            "A server with --listen or --worker-urls and the offline engine never give up. 0 retries forever.",
            flag_values.non_negative_seconds,
            remote="inherited",
        ),
    ] = 1800.0
    control_timeout: Annotated[
        float,
        Flag(
            "Timeout in each worker group for control requests such as a cache flush, a weight update or a LoRA load. "
            "A group that exceeds it is restarted, so set it above the duration of the slowest weight update.",
            flag_values.positive_seconds,
            remote="inherited",
            relay_mode=True,
        ),
    ] = 600.0
    # See `weights.published`.
    published_weights: Annotated[
        str | None,
        Flag(
            "Directory to which a trainer publishes weight versions. A rolling update starts when its file `latest` "
            "names a new version.",
            flag_values.directory,
            metavar="FOLDER",
        ),
    ] = None
    # See `weights.trainer_groups`.
    trainer_members: Annotated[
        Literal["auto", "on", "off"],
        Flag(
            "Join an RL trainer's process group with dedicated processes instead of the ranks, so that the process "
            "group survives rank crashes. auto: if the trainer uses Gloo. on: also if it uses NCCL, in which case the "
            "weights pass through host memory (never tested on a GPU). off: the ranks join the process group "
            "themselves."
        ),
    ] = "auto"
    journal_interval: Annotated[
        int,
        Flag(
            "Record the tokens of a non-streaming request in the journal in batches of this size. A failover "
            "generates the unrecorded ones again.",
            flag_values.at_least(1),
        ),
    ] = 50
    shadow_memory: Annotated[
        float | None,
        Flag(
            "Maximum host memory per rank for KV cache replication, in GiB. It is allocated on demand, and released "
            "when the host runs low. 0 disables replication. Without this flag, all ranks together use at most a "
            "quarter of the memory that is free at startup, or half under a container's own limit. They use less if "
            "HiCache, CPU offloading, the weights' page cache and the ranks need it. Default: twice the KV pool.",
            flag_values.non_negative_number,
            metavar="GIB",
            remote="inherited",
        ),
    ] = None
    shadow_min_context: Annotated[
        int,
        Flag(
            "Do not replicate the KV cache of contexts with fewer tokens than this.",
            flag_values.at_least(0),
            remote="inherited",
        ),
    ] = 16
    shadow_bandwidth: Annotated[
        float,
        Flag(
            "Bandwidth limit per rank for KV cache replication, in MB/s. 0: no limit.",
            flag_values.non_negative_number,
            metavar="MB_S",
            remote="inherited",
        ),
    ] = 0.0
    # See `kv.transport`.
    shadow_transport: Annotated[
        Literal["shm", "tcp", "mooncake"],
        Flag(
            "Transport for KV cache replication. shm: shared memory within a host, TCP between hosts. tcp: always "
            "TCP. mooncake: Mooncake Transfer Engine (RDMA, NVLink or TCP), which must be installed separately.",
            remote="inherited",
        ),
    ] = "shm"
    shadow_audit: Annotated[
        float,
        Flag(
            "Fraction (0 to 1) of the requests resumed from replicated KV whose KV is also recomputed and compared. "
            "Results are in the log and in /kevlar/status. Above 0, groups load no replicated KV ahead of a migration.",
            flag_values.fraction,
            metavar="SHARE",
            remote="inherited",
        ),
    ] = 0.0
    audit_share: Annotated[
        float,
        Flag(
            "Tokens that audits for silent corruption may compute, as a fraction (0 to 1) of those that a worker group "
            "computes for clients. 0: no audits.",
            flag_values.fraction,
            metavar="SHARE",
        ),
    ] = 0.01
    on_corruption: Annotated[
        Literal["report", "repair", "restart"],
        Flag(
            "What to do when an audit finds corruption. report: log it, and mark the responses. repair: also discard "
            "corrupt KV cache, and drain and restart a group that keeps giving wrong results, while another one "
            "passes. restart: also restart it if no other one passes.",
            relay_mode=True,
        ),
    ] = "repair"
    audit_workers: Annotated[
        bool,
        Flag(
            "Send the same short prompt to all external workers every minute, and drain a worker whose logprobs "
            "keep differing from the majority's. Needs at least three workers.",
            relay_mode=True,
        ),
    ] = False
    stream_keep_alive: Annotated[
        float,
        Flag(
            "Send a keep-alive on a started stream that has been idle for this long, so that proxies keep it open. "
            "Clients ignore it. 0: no keep-alives.",
            flag_values.non_negative_seconds,
            relay_mode=True,
        ),
    ] = 15.0
    early_keep_alive: Annotated[
        bool,
        Flag(
            "Also send keep-alives before a stream's first token. Status 200 is then sent after --stream-keep-alive, "
            "so a later rejection is an error event, which SDKs do not retry, instead of 503 with Retry-After. Always "
            "on for the Codex client. Does not apply to streams with an Idempotency-Key, or with --fleet on.",
            relay_mode=True,
        ),
    ] = False
    stream_retention: Annotated[
        float,
        Flag(
            "How long a resumable stream is retained after it finishes, or keeps running without a client.",
            flag_values.positive_seconds,
        ),
    ] = 60.0
    stream_memory: Annotated[
        int,
        Flag(
            "Maximum memory, in MiB, for the request bodies and responses of all resumable streams.",
            flag_values.at_least(1),
            metavar="MIB",
        ),
    ] = 256
    media_memory: Annotated[
        int,
        Flag(
            "Maximum memory, in MiB, for the preprocessed images, video and audio of all in-flight requests. One "
            "megapixel takes 24 MB. Further requests wait for memory before they are preprocessed.",
            flag_values.at_least(1),
            metavar="MIB",
        ),
    ] = 8192
    media_device: Annotated[
        Literal["auto", "cpu", "gpu"],
        Flag(
            "Where the frontend decodes and resizes images and video. gpu: on the first GPU, as SGLang does; if that "
            "GPU fails, requests with images fail on all worker groups. auto: cpu with several worker groups, "
            "otherwise gpu."
        ),
    ] = "auto"
    allow_chaos: Annotated[
        bool,
        Flag(
            "For staging servers: let python -m sglang_kevlar.chaos inject faults into the ranks (exceptions, hangs, "
            "broken GPUs, and corruption of KV cache, weights and the messages that replicate KV).",
            remote="inherited",
        ),
    ] = False
    admin_port: Annotated[
        int,
        Flag(
            "Serve /kevlar/ (dashboard, status, maintenance), /workers and /metrics on this port instead of --port. "
            "0: serve them on --port.",
            flag_values.port,
            metavar="PORT",
            relay_mode=True,
        ),
    ] = 0
    admin_host: Annotated[
        str, Flag("Bind address for --admin-port.", flag_values.bind_address, metavar="ADDRESS", relay_mode=True)
    ] = "127.0.0.1"
    admin_key_optional: Annotated[
        bool,
        Flag(
            "Without --admin-api-key, let every client call the admin routes: update weights, pause, drain, add "
            "workers. For RL frameworks, which send no key. Web pages are still refused.",
            relay_mode=True,
        ),
    ] = False
    listen: Annotated[
        str | None,
        Flag(
            "Address at which remote worker groups join (python -m sglang_kevlar.launch_worker_group --join). A "
            "non-loopback address requires a cluster key.",
            address_flags.usable_address,
            metavar="HOST:PORT",
        ),
    ] = None
    worker_urls: Annotated[
        tuple[str, ...],
        Flag(
            "External workers: unmodified SGLang servers (0.5.10 or later) that serve alongside the worker groups. "
            "When one crashes, its requests resume on another.",
            address_flags.usable_urls,
            metavar="URL",
            parse_item=flag_values.url,
            relay_mode=True,
        ),
    ] = ()
    worker_api_key: Annotated[
        str | None,
        Flag(
            "API key sent to the external workers; or SGLANG_KEVLAR_WORKER_API_KEY. Default: the value of --api-key.",
            address_flags.usable_key,
            metavar="KEY",
            relay_mode=True,
        ),
    ] = None
    worker_admin_api_key: Annotated[
        str | None,
        Flag(
            "The external workers' --admin-api-key, sent with admin calls such as /flush_cache, which then need an "
            "admin; or SGLANG_KEVLAR_WORKER_ADMIN_API_KEY. Default: each worker's API key.",
            address_flags.usable_key,
            metavar="KEY",
            relay_mode=True,
        ),
    ] = None
    model_id: Annotated[
        str | None,
        Flag(
            "Route only to external workers that serve the model under this name: their --served-model-name, or "
            "their --model-path if they have none.",
            flag_values.not_empty,
            metavar="NAME",
            relay_mode=True,
        ),
    ] = None
    # See `router.workers.discovery.pod_watch`.
    service_discovery: Annotated[
        bool,
        Flag(
            "Discover external workers in this pod's Kubernetes cluster: the pods that match --selector, or "
            "--prefill-selector and --decode-selector.",
            relay_mode=True,
        ),
    ] = False
    selector: Annotated[
        tuple[str, ...],
        Flag(
            "Label selector for worker pods. A pod must have all of the labels.",
            flag_values.labels,
            metavar="KEY=VALUE",
            relay_mode=True,
        ),
    ] = ()
    prefill_selector: Annotated[
        tuple[str, ...],
        Flag("Label selector for prefill pods.", flag_values.labels, metavar="KEY=VALUE", relay_mode=True),
    ] = ()
    decode_selector: Annotated[
        tuple[str, ...],
        Flag("Label selector for decode pods.", flag_values.labels, metavar="KEY=VALUE", relay_mode=True),
    ] = ()
    service_discovery_port: Annotated[
        int, Flag("Port on which the discovered pods serve.", flag_values.port, metavar="PORT", relay_mode=True)
    ] = 80
    service_discovery_namespace: Annotated[
        str | None,
        Flag(
            "Kubernetes namespace to watch. Default: all namespaces, which requires cluster-wide permissions.",
            flag_values.not_empty,
            metavar="NAME",
            relay_mode=True,
        ),
    ] = None
    policy: Annotated[
        Policy,
        Flag(
            "Routing policy. cache_aware: prefer the worker group that has the request's prefix cached, unless the "
            "load is imbalanced. manual: use the group that served earlier requests with the same X-SMG-Routing-Key "
            "header. power_of_two: use the less loaded of two randomly chosen groups. session_aware: use the group "
            "that served earlier requests with the same x-session-id header, or power_of_two if there is no such "
            "group.",
            relay_mode=True,
        ),
    ] = "cache_aware"
    prefill_policy: Annotated[
        Policy | None,
        Flag(
            "Routing policy for prefill workers. Default: --policy.",
            metavar="POLICY",
            relay_mode=True,
        ),
    ] = None
    decode_policy: Annotated[
        Policy | None,
        Flag(
            "Routing policy for decode workers. Default: --policy.",
            metavar="POLICY",
            relay_mode=True,
        ),
    ] = None
    # See `core.dp_rank_choice`.
    dp_aware: Annotated[
        bool,
        Flag(
            "On external workers with --dp-size, also choose each request's DP rank, by cached prefix and load.",
            relay_mode=True,
        ),
    ] = False
    # See `core.placement`.
    cache_threshold: Annotated[
        float | None,
        Flag(
            "With cache_aware: if a worker group has more than this fraction of a prompt cached, and the load is not "
            "imbalanced, the request goes to the group with the longest cached prefix. Otherwise it goes to the least "
            "loaded group. Without this flag and --balance-*, a request goes to the group with the lowest estimated "
            "delay for itself and for the requests already there. Default: 0.3 if a --balance-* flag is given.",
            flag_values.fraction,
            metavar="SHARE",
            relay_mode=True,
        ),
    ] = None
    balance_abs_threshold: Annotated[
        int | None,
        Flag(
            "With cache_aware: the load is imbalanced when a group exceeds the least loaded group by more than this "
            "many requests and also has more than --balance-rel-threshold times as many. Default: 16 if "
            "--cache-threshold or --balance-rel-threshold is given.",
            flag_values.at_least(0),
            relay_mode=True,
        ),
    ] = None
    balance_rel_threshold: Annotated[
        float | None,
        Flag(
            "With cache_aware: the load is imbalanced when a group has more than this many times the requests of the "
            "least loaded group, and also exceeds --balance-abs-threshold. Default: 1.5.",
            flag_values.non_negative_number,
            metavar="FACTOR",
            relay_mode=True,
        ),
    ] = None
    moved_answers: Annotated[
        Literal["any", "exact"],
        Flag(
            "What happens when an external worker crashes and no other worker can resume a response exactly. any: "
            "resume as closely as possible, and mark the response as approximate. exact: fail the request with an "
            "error that gives the reason.",
            relay_mode=True,
        ),
    ] = "any"
    router_mode: Annotated[
        Literal["auto", "token", "relay"],
        Flag(
            "token: the router parses requests with its own SGLang where it can, and resumes them from token ids. "
            "relay: the workers parse all requests, and the router loads neither SGLang nor the model's files. auto: "
            "relay mode without SGLang 1.0 or later, otherwise token mode. If the workers run another SGLang release "
            "than the router, auto uses relay mode for the requests that relay mode can resume reliably.",
            relay_mode=True,
        ),
    ] = "auto"
    hold_tool_calls: Annotated[
        bool,
        Flag(
            "In relay mode, buffer a streamed tool call until it is complete, so that a worker crash cannot interrupt "
            "it.",
            relay_mode=True,
        ),
    ] = False
    hold_structured_output: Annotated[
        bool,
        Flag(
            "In relay mode, buffer streamed output that follows a JSON schema, regex or EBNF until it is complete, so "
            "that a worker crash cannot interrupt it. Reasoning is still streamed.",
            relay_mode=True,
        ),
    ] = False
    relay_memory: Annotated[
        int | None,
        Flag(
            "Memory, in MiB, in which relay mode records streams so that it can resume them. A stream that no longer "
            "fits continues, but ends with an error if its worker crashes. Default: what request bodies leave of the "
            "router's memory, from 96 MiB to 4 GiB.",
            flag_values.at_least(1),
            metavar="MIB",
            relay_mode=True,
        ),
    ] = None
    # See `router.workers.tls`.
    ca_cert_paths: Annotated[
        tuple[str, ...],
        Flag(
            "CA certificate files for verifying external workers, in addition to the system's trust store.",
            flag_values.all_readable,
            metavar="FILE",
            relay_mode=True,
        ),
    ] = ()
    client_cert_path: Annotated[
        str | None,
        Flag(
            "Client certificate file for mutual TLS with external workers.",
            flag_values.readable,
            metavar="FILE",
            relay_mode=True,
        ),
    ] = None
    client_key_path: Annotated[
        str | None,
        Flag("Private key file for --client-cert-path.", flag_values.readable, metavar="FILE", relay_mode=True),
    ] = None
    # See `http_common.limits`.
    max_concurrent_requests: Annotated[
        int,
        Flag(
            "Maximum number of concurrent requests per frontend. Further requests are queued. -1: no limit.",
            flag_values.request_limit,
            relay_mode=True,
        ),
    ] = -1
    queue_size: Annotated[
        int,
        Flag(
            "Maximum number of requests queued by --max-concurrent-requests. When the queue is full, a new request "
            "gets 429, or replaces a queued request of lower priority.",
            flag_values.at_least(0),
            relay_mode=True,
        ),
    ] = 100
    queue_timeout_secs: Annotated[
        float,
        Flag(
            "A request that has been queued by --max-concurrent-requests for this long gets 408.",
            flag_values.positive_seconds,
            relay_mode=True,
        ),
    ] = 60.0
    request_timeout_secs: Annotated[
        float,
        Flag(
            "A request that takes longer than this fails with status 504, or with an error event. 0: no limit.",
            flag_values.non_negative_seconds,
            relay_mode=True,
        ),
    ] = 0.0
    max_payload_size: Annotated[
        int,
        Flag(
            "Maximum body size of a generation request, or of any request to a router, in bytes. Larger requests get "
            "413. A router in a container also rejects bodies that are too large for the container's memory limit.",
            flag_values.at_least(1),
            metavar="BYTES",
            relay_mode=True,
        ),
    ] = 512 << 20
    cors_allowed_origins: Annotated[
        tuple[str, ...],
        Flag(
            "Origins allowed by CORS, such as https://example.com. Only listed origins may send cookies.",
            metavar="ORIGIN",
            default_text="all",
            relay_mode=True,
        ),
    ] = ()
    request_id_headers: Annotated[
        tuple[str, ...],
        Flag(
            "Headers from which the request ID is read. The response returns it as x-request-id.",
            metavar="HEADER",
            default_text="x-request-id and other common headers for a router, otherwise none",
            relay_mode=True,
        ),
    ] = ()
    prometheus_port: Annotated[
        int,
        Flag(
            "Dedicated port for /metrics, over plain HTTP and without an API key. 0: no dedicated port.",
            flag_values.port,
            metavar="PORT",
            relay_mode=True,
        ),
    ] = 0
    prometheus_host: Annotated[
        str, Flag("Bind address for --prometheus-port.", flag_values.bind_address, metavar="ADDRESS", relay_mode=True)
    ] = "0.0.0.0"
    log_dir: Annotated[
        str | None,
        Flag(
            "Also write the log to this directory, which is created if needed.", flag_values.not_empty, relay_mode=True
        ),
    ] = None
    lease: Annotated[
        float,
        Flag(
            "Consider an external worker, the host of a remote worker group, or a peer frontend failed after this many "
            "seconds of silence.",
            flag_values.lease_seconds,
            remote="inherited",
            relay_mode=True,
        ),
    ] = 3.0
    cluster_key_file: Annotated[
        str | None,
        Flag(
            "File with the secret key shared by all cluster members (generate one with python -m "
            "sglang_kevlar.cluster.keys). It must be readable only by its owner. Default: the key in "
            f"{KEY_ENVIRONMENT}.",
            flag_values.not_empty,
            remote="own",
        ),
    ] = None
    peers: Annotated[
        str | None,
        Flag(
            "Name and listen address of every frontend that shares these worker groups, including this one. Pass the "
            "same value to each. Peers take over a failed frontend's resumable streams. A single HOST:PORT, such as a "
            "headless Kubernetes Service, stands for a frontend at each of its addresses, and is re-resolved "
            "periodically.",
            address_flags.usable_peers,
            metavar="NAME=HOST:PORT,...",
        ),
    ] = None
    frontend_name: Annotated[
        str | None, Flag("Name of this frontend in --peers.", address_flags.usable_name, metavar="NAME")
    ] = None
    host_label: Annotated[
        str | None,
        Flag(
            "Failure domain of this host. KV cache is replicated to a worker group or sibling with a different label "
            f"if there is one. A server also takes it from {HOST_LABEL_ENVIRONMENT}. Default: the hostname, and among "
            "siblings the kernel's boot id.",
            address_flags.usable_name,
            metavar="NAME",
            remote="own",
        ),
    ] = None
    advertise: Annotated[
        str | None,
        Flag(
            "Address at which ranks on other hosts reach this host's ranks. Default: the local address used to reach "
            "--join, or the address of --listen.",
            flag_values.not_empty,
            metavar="ADDRESS",
            remote="own",
        ),
    ] = None

    @property
    def may_have_partner(self) -> bool:
        """Whether a group of this launch may find another group to replicate its KV cache to."""
        return self.worker_groups > 1 or self.advertise is not None or self.sends_kv_to_siblings

    @property
    def sends_kv_to_siblings(self) -> bool:
        """The preparation sets --sibling-kv off where there is no cluster key."""
        return self.siblings is not None and self.sibling_kv == "on"

    @property
    def only_routes(self) -> bool:
        """Whether this launch is a router: only a frontend, with external workers as its groups."""
        return self.worker_groups == 0 and self.listen is None

    @property
    def has_external_workers(self) -> bool:
        """Whether this launch has external workers, or may get some at run time."""
        return bool(self.worker_urls) or self.only_routes

    @property
    def has_only_remote_groups(self) -> bool:
        """Whether this launch is only a frontend, whose worker groups all join from other launches."""
        return self.worker_groups == 0 and self.listen is not None and not self.worker_urls

    @property
    def in_fleet(self) -> bool:
        """Whether other servers behind the same router can take this server's requests. Never true of a router."""
        is_implied = self.fleet is None and (self.siblings is not None or fleet_from_environment())
        is_told_so = self.fleet == "on" or is_implied
        return is_told_so and not self.only_routes

    @property
    def detects_slow_groups(self) -> bool:
        return os.environ.get(NO_SLOW_DETECTION_ENVIRONMENT, "").strip().lower() in ("", "0", "false", "no", "off")

    @property
    def waiting_timeout(self) -> float:
        """SGLang's limit for a request's wait in a queue, in seconds; not positive if there is none."""
        try:
            return float(os.environ.get("SGLANG_REQ_WAITING_TIMEOUT", 0))
        except ValueError:  # SGLang ignores such a value too
            return 0.0

    @property
    def measures_deadlines(self) -> bool:
        default = KevlarArgs()
        return (self.hang_timeout, self.hang_per_ktoken) == (default.hang_timeout, default.hang_per_ktoken)

    @property
    def waits_for_servers(self) -> bool:
        """Whether this is a router that starts without workers, so the model is unknown until the first is added."""
        return self.only_routes and not self.worker_urls


#: The `Flag` of each field of `KevlarArgs`, in field order.
FLAGS: dict[str, Flag] = {field.name: field.type.__metadata__[0] for field in msgspec.structs.fields(KevlarArgs)}
