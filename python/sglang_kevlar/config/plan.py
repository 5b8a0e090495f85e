"""The launch plan, which every process of a server loads, and the names of all files in the run directory."""

from __future__ import annotations

import glob
import hashlib
from typing import Literal

import msgspec

from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.core.settings import Policy

PROTOCOL_VERSION = 1

#: A child exits with this status if its configuration can never work (EX_CONFIG of sysexits). The launcher then stops
#: the server instead of trying again.
EXIT_CONFIG = 78
#: A supervisor exits with this status if its first start failed and it had no other way to start.
EXIT_FAILED_START = 79
#: A rank exits with this status when the weight cache daemon has died whose memory held its weights.
EXIT_WEIGHTS_GONE = 80

#: how many seconds the frontend has at shutdown to finish its requests, if --drain-timeout is not given
DRAIN_TIMEOUT = 60.0
#: how many seconds the requests of a drained group have to end there before they are moved, if nobody says otherwise
DRAIN_GRACE = 60.0
#: the same for requests that cannot move while weights change group by group; then they are refused
WEIGHTS_GRACE = 600.0
#: how many seconds the last answers of a server that ends have to reach their clients
LAST_ANSWERS = 5.0

#: How many seconds requests wait for the only group, if --hold-timeout is not given. They can go nowhere else, and a
#: large model takes minutes to start again. OpenAI's clients wait for as long.
HOLD_FOR_ONLY_GROUP = 600.0


class KevlarArgs(msgspec.Struct, frozen=True, kw_only=True):
    """The flags of SGLang-Kevlar, validated. `config` says what each means. Times are in seconds."""

    worker_groups: int = 2
    standby_groups: int = 0
    prefill_groups: int = 0  # see `kv.disaggregation.roles`
    run_dir: str | None = None
    drain_timeout: float = DRAIN_TIMEOUT
    stop_grace: float = 0.25
    hang_timeout: float = 30.0
    hang_per_ktoken: float = 10.0
    start_timeout: float = 1800.0
    hold_timeout: float = 60.0
    hold_queue: int = 4096
    max_redirects: int = 8
    poison_deaths: int = 2
    error_budget: int = 8
    error_window: float = 30.0
    warm_start: Literal["auto", "off"] = "auto"
    reform: Literal["auto", "on", "off"] = "auto"  # see `reform.policy`
    spare_ranks: int = 0
    next_epoch: Literal["auto", "on", "off"] = "auto"  # see `runtime.supervisor.warm_standby`
    keep_kv: Literal["auto", "on", "off"] = "auto"  # see `pool_memory`
    restart_backoff: float = 0.5
    restart_backoff_max: float = 30.0
    control_timeout: float = 600.0
    published_weights: str | None = None  # see `weights.published`
    trainer_members: Literal["auto", "on", "off"] = "auto"  # see `weights.trainer_groups`
    journal_interval: int = 4
    shadow_memory: float = 4.0
    shadow_min_context: int = 64
    shadow_bandwidth: float = 0.0
    shadow_transport: Literal["shm", "tcp", "mooncake"] = "shm"  # see `transport.choose`
    shadow_audit: float = 0.0
    stream_keep_alive: float = 15.0
    stream_retention: float = 60.0
    stream_memory: int = 256
    media_memory: int = 8192
    media_device: Literal["auto", "cpu", "gpu"] = "auto"
    allow_chaos: bool = False
    admin_port: int = 0
    admin_host: str = "127.0.0.1"
    admin_key_optional: bool = False
    listen: str | None = None
    worker_urls: tuple[str, ...] = ()
    worker_api_key: str | None = None
    service_discovery: bool = False  # see `router.discovery.pod_watch`
    selector: tuple[str, ...] = ()
    prefill_selector: tuple[str, ...] = ()
    decode_selector: tuple[str, ...] = ()
    service_discovery_port: int = 80
    service_discovery_namespace: str | None = None
    policy: Policy = "cache_aware"
    prefill_policy: Policy | None = None
    decode_policy: Policy | None = None
    dp_aware: bool = False  # see `worker.dp_rank_choice`
    cache_threshold: float | None = None  # see `core.routing`
    balance_abs_threshold: int = 16
    balance_rel_threshold: float = 1.5
    moved_answers: Literal["any", "exact"] = "any"
    ca_cert_paths: tuple[str, ...] = ()  # see `router.external.tls`
    client_cert_path: str | None = None
    client_key_path: str | None = None
    max_concurrent_requests: int = -1  # see `server.limits`
    queue_size: int = 100
    queue_timeout_secs: float = 60.0
    request_timeout_secs: float = 0.0
    max_payload_size: int = 512 << 20
    cors_allowed_origins: tuple[str, ...] = ()
    request_id_headers: tuple[str, ...] = ()
    prometheus_port: int = 0
    prometheus_host: str = "0.0.0.0"
    log_dir: str | None = None
    allow_version_skew: bool = False
    lease: float = 3.0
    cluster_key_file: str | None = None
    peers: str | None = None
    frontend_name: str | None = None
    host_label: str | None = None
    advertise: str | None = None

    @property
    def only_routes(self) -> bool:
        """Whether this launch is a router: it has a frontend and nothing else, and all its groups are plain servers."""
        return self.worker_groups == 0 and self.listen is None

    @property
    def waits_for_servers(self) -> bool:
        """Whether it starts without any server, so that nobody knows the model before the first one comes."""
        return self.only_routes and not self.worker_urls


class Unparsed(msgspec.Struct, frozen=True, kw_only=True):
    """Why the frontend cannot read some requests to plain servers. It passes them on, and cannot move them.

    A text is empty if the frontend can read those requests.
    """

    all: str = ""
    #: those that need the chat template
    chat: str = ""
    #: those with tools
    tools: str = ""


class NodeArgs(msgspec.Struct, frozen=True, kw_only=True):
    """Which part of a group a launch is, when the group is spread over several hosts (upstream's ``--nnodes``)."""

    count: int
    rank: int
    #: HOST:PORT at which the other nodes reach the first one (``--dist-init-addr``)
    head: str


class JoinArgs(msgspec.Struct, frozen=True, kw_only=True):
    """How a launch joins servers on other hosts as one worker group."""

    #: HOST:PORT of each frontend. The first to which the group connects may change it.
    frontends: list[str]
    #: name of the group; a cluster has each name once
    name: str
    host: str
    standby: bool = False
    #: None: the whole group is on this host
    node: NodeArgs | None = None
    #: CLOUD=URL, see `cluster.gateway.spot_watch`
    cloud_notices: str | None = None


class LaunchPlan(msgspec.Struct, frozen=True, kw_only=True):
    """``plan.json`` in the run directory. The launcher works it out once for all processes."""

    version: int
    upstream: str
    launch_id: str
    kevlar: KevlarArgs
    tp_size: int
    pp_size: int
    #: how many parts of a group have requests of their own (``--attn-dp-size``); together they have all of its ranks
    attention_parts: int = 1
    #: whether SGLang's transfer takes KV from groups that compute prompts to the others (`kv_transfer`);
    #: otherwise these read it in memory
    transfers_kv: bool = False
    #: device index of rank r of group g is gpu_ids[g][r]; zeros on CPU
    gpu_ids: list[list[int]]
    #: whether the next epoch of each group is made while the present one serves (`runtime.supervisor.warm_standby`)
    makes_next: bool = False
    #: whether the ranks compute on these GPUs and not on CPUs
    on_device: bool = False
    host: str
    port: int
    #: file with upstream's resolved ServerArgs, which `runtime.launcher.prepare` pickles for the same user on the same
    #: host
    server_args_file: str
    #: None: this launch has a frontend of its own
    join: JoinArgs | None = None
    #: what all groups must have in common that serve the same requests; None if no group can join
    configuration: Configuration | None = None
    #: what all nodes of one group must have in common; None if the group is on one host
    node_configuration: Configuration | None = None
    #: variables that have to be set before a rank's interpreter starts, such as ``LD_PRELOAD``
    rank_environment: dict[str, str] = {}
    #: whether frontends see no GPU, so that they preprocess images on the CPU (``--media-device``)
    hides_gpus_from_frontends: bool = False
    #: flags of SGLang that configure another launch like this one
    argv: list[str] = []
    #: how many frontends answer clients at ``port`` (upstream's ``--tokenizer-worker-num``)
    frontends: int = 1
    #: only with plain servers (``--worker-urls``)
    unread: Unparsed = Unparsed()
    #: the settings that a router has taken from its first worker (`router.external.settings`)
    worker_settings: dict[str, object] = {}
    #: whether a router's operator has set limits that its workers may lack
    has_own_limits: bool = False
    #: what the first plain server said that a scheduler tells its frontend; None if a group has to do that
    init_info: dict[str, int | str] | None = None

    @property
    def node(self) -> NodeArgs | None:
        return None if self.join is None else self.join.node

    def attention_part(self, tp_rank: int) -> int | None:
        """The part that a rank belongs to. None if there is only one."""
        return None if self.attention_parts == 1 else tp_rank * self.attention_parts // self.tp_size

    @property
    def ranks(self) -> range:
        """The ranks of each group that run on this host."""
        count = self.tp_size * self.pp_size
        if self.node is None:
            return range(count)
        share = count // self.node.count
        return range(self.node.rank * share, (self.node.rank + 1) * share)

    @property
    def pools(self) -> list[str]:
        """The names of the memory of all ranks' KV pools. Where these do not outlive their ranks, their sizes do."""
        needed = self.kevlar.keep_kv != "off" or self.makes_next
        ranks = range(self.tp_size * self.pp_size if needed else 0)
        return [pool_name(group, rank) for group in range(self.kevlar.worker_groups) for rank in ranks]

    @property
    def reforms(self) -> bool:
        """Whether ranks of a lost epoch can take part in the next one (`reform.policy`)."""
        return self.on_device and self.kevlar.reform == "on" and self.node is None

    @property
    def spare_ranks(self) -> int:
        """How many ranks each group keeps for the place of one that dies."""
        return self.kevlar.spare_ranks if self.reforms else 0

    @property
    def keeps_on_device(self) -> bool:
        """Whether the ranks' KV pools and weights outlive them on GPUs."""
        return self.on_device and self.kevlar.keep_kv == "on"

    @property
    def shares_weights(self) -> bool:
        """Whether ranks of this host with one number have their weights in one memory."""
        return not self.on_device and self.kevlar.worker_groups + self.makes_next > 1

    @property
    def lasting_memory(self) -> list[str]:
        """The names of all memory that outlives the ranks: KV pools and weights."""
        groups, ranks = range(self.kevlar.worker_groups), range(self.tp_size * self.pp_size)
        weights = [weights_name(group, rank) for group in groups for rank in ranks]
        return [*self.pools, *(weights if self.shares_weights or self.keeps_on_device else [])]


class Paths:
    """The name of every file in a run directory. No other code spells one out."""

    def __init__(self, run_dir: str, frontend: int = 0) -> None:
        """``frontend``: which of the launch's frontends the names are for that each has for itself."""
        self.run_dir = run_dir
        self.frontend = frontend
        #: what the names of the first frontend lack
        self._of_frontend = str(frontend or "")
        self.lock = f"{run_dir}/lock"
        self.plan = f"{run_dir}/plan.json"
        self.server_args = f"{run_dir}/server_args.pickle"
        self.control = f"ipc://{run_dir}/control{self._of_frontend}"
        self.prometheus = f"{run_dir}/metrics"
        #: a directory with one file per process, which the janitor reads: "pid start_ticks"
        self.processes = f"{run_dir}/processes"
        #: weights and adapters that were changed at run time, for the next frontend when this one dies
        self.changes = f"{run_dir}/changes.pickle"
        #: the versions of the weights so far, in order
        self.versions = f"{run_dir}/versions.json"
        #: the plain servers, once some have come or gone at run time
        self.servers = f"{run_dir}/servers.json"
        #: Where the frontend answers calls of the others, gets records of their kept requests, and gets HTTP requests
        #: that they pass on.
        self.calls = f"{run_dir}/frontend{frontend}.calls"
        self.peers = f"{run_dir}/frontend{frontend}.peers"
        self.passed_on = f"{run_dir}/frontend{frontend}.http"
        #: This file exists once a client has opened a session (``/open_session``).
        self.sessions = f"{run_dir}/sessions"
        #: where the launcher keeps descriptors of memory on GPUs (`runtime.processes.persistent_memory`)
        self.kept_descriptors = f"{run_dir}/kept"

    def epoch_file(self, group: int) -> str:
        return f"{self.run_dir}/g{group}.epoch"

    def gate_opened(self, group: int) -> str:
        """This file exists once an operator has opened the gate of the group (``--gated-launch-port``)."""
        return f"{self.run_dir}/g{group}.opened"

    def heartbeat(self, group: int, epoch: int, member: str) -> str:
        """``member`` is ``rank0``, ``rank1``, ... or ``detokenizer``."""
        return f"{self.run_dir}/g{group}e{epoch}.{member}.hb"

    def loop_heartbeat(self, pid: int) -> str:
        """The heartbeat of a process that the launcher itself watches."""
        return f"{self.run_dir}/loop.{pid}.hb"

    def shadow_counters(self, group: int, epoch: int, rank: int) -> str:
        return f"{self.run_dir}/g{group}e{epoch}.rank{rank}.shadow"

    def copy_order(self, group: int, epoch: int, rank: int) -> str:
        """This file exists if a process of its own copies the KV of the rank to other groups, and tells it where to."""
        return f"{self.run_dir}/g{group}e{epoch}.rank{rank}.copy"

    def copier_counters(self, group: int, epoch: int, rank: int) -> str:
        """What that process has counted."""
        return f"{self.run_dir}/g{group}e{epoch}.rank{rank}.copied"

    def weights(self, group: int, epoch: int, rank: int) -> str:
        """A rank writes here how its last transfer of weights went."""
        return f"{self.run_dir}/g{group}e{epoch}.rank{rank}.weights"

    def offers(self, rank: int) -> str:
        """A pattern for the sockets at which ranks with this number offer their weights to others that start."""
        return f"{glob.escape(self.run_dir)}/g*e*.offer{rank}"

    def files_took(self, rank: int) -> str:
        """How many seconds a rank with this number needed to load the model's files."""
        return f"{self.run_dir}/rank{rank}.files"

    @property
    def pools(self) -> str:
        """A directory with a link for each KV pool, and for each rank's weights, which leads to their memory."""
        return f"{self.run_dir}/pools"

    def shared_weights(self, group: int, rank: int) -> str:
        return f"{self.pools}/{weights_name(group, rank)}"

    def pool(self, group: int, rank: int) -> str:
        return f"{self.pools}/{pool_name(group, rank)}"

    def mapped(self, group: int, rank: int) -> str:
        """This file exists once the rank has used the weights of a weight cache daemon."""
        return f"{self.run_dir}/g{group}.rank{rank}.mapped"

    def trainer_members(self, process_group: str) -> str:
        """Where a frontend reaches this server's members of a trainer's process group."""
        # The trainer chooses the name, which may not do for a file.
        return f"{self.run_dir}/trainer.{hashlib.sha256(process_group.encode()).hexdigest()[:16]}"

    def received(self, process_group: str) -> str:
        """The memory with what the trainer has broadcast, while there is any."""
        return f"{self.trainer_members(process_group)}.received"

    def channel(self, group: int, epoch: int, name: str) -> str:
        """ZMQ address of one epoch of a group. ``name`` is tokenizer, scheduler, rpc, shadow0, chaos0 and so on."""
        return f"ipc://{self.run_dir}/g{group}e{epoch}.{name}"

    def outputs(self, group: int, epoch: int) -> str:
        """Where the frontend gets what the group sends."""
        return self.channel(group, epoch, f"tokenizer{self._of_frontend}")

    def requests(self, group: int, epoch: int) -> str:
        """Where the group fetches what the frontend sends."""
        return self.channel(group, epoch, f"scheduler{self._of_frontend}")

    def counted(self, event: str) -> str:
        """This file exists once a frontend has counted the event in the metrics, so that no other counts it again."""
        return f"{self.run_dir}/counted.{event}"


def pool_name(group: int, rank: int) -> str:
    return f"g{group}.rank{rank}"


def weights_name(group: int, rank: int) -> str:
    return f"{pool_name(group, rank)}.weights"


def window_name(launch_id: str, group: int, epoch: int, rank: int, number: int) -> str:
    """File in /dev/shm through which a rank sends KV. The receiver's rank or the janitor deletes it."""
    return f"{instance_id(launch_id, group, epoch)}.window{rank}.{number}"


def member_record(name: str, pid: int) -> str:
    """Name of the file in ``Paths.processes`` that records a member. The dots keep one name from beginning another."""
    return f"{name}.{pid}."


def process_name(launch_id: str, group: int, pid: int) -> str:
    """Name for what a process keeps in shared memory through several epochs. Append something that is no digit."""
    return f"kevlar-{launch_id}-g{group}p{pid}"


def instance_id(launch_id: str, group: int, epoch: int) -> str:
    """Upstream names its load snapshot in /dev/shm after this. The janitor finds it by ``launch_id``."""
    return f"kevlar-{launch_id}-g{group}e{epoch}"
