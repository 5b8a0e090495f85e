"""The launch plan, which every process of a server loads, and the names of all files in the run directory."""

from __future__ import annotations

import glob
import hashlib
from typing import Any

import msgspec

from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.config.files import read_json, read_json_if_exists
from sglang_kevlar.config.flag_table import DEFAULT_DRAIN_TIMEOUT_S as DEFAULT_DRAIN_TIMEOUT_S
from sglang_kevlar.config.flag_table import KevlarArgs as KevlarArgs
from sglang_kevlar.core.layout import Layout

PROTOCOL_VERSION = 1

#: Exit status of a child whose configuration can never work (EX_CONFIG in sysexits). The launcher then stops the server
#: instead of retrying.
EXIT_CONFIG = 78
#: Exit status of a supervisor whose first start failed with no fallback start method left.
EXIT_FAILED_START = 79
#: Exit status of a rank whose weights were mapped from a weight cache daemon that crashed.
EXIT_WEIGHTS_GONE = 80
#: Exit status of a supervisor whose group has got another plan (`group_plan`). The next supervisor starts at once.
#: A preparation exits with it to be run again.
EXIT_NEW_PLAN = 81

#: Default number of seconds that requests may keep running on a draining group before they are migrated.
DRAIN_GRACE_S = 60.0
#: Default number of seconds that a rolling weight update waits for requests that cannot migrate. They then fail.
WEIGHTS_GRACE_S = 600.0
#: Seconds that the final responses have to reach their clients at shutdown.
FINAL_RESPONSES_TIMEOUT_S = 5.0

#: Default of --hold-timeout with a single worker group, in seconds. Requests have no other group to go to, and a large
#: model takes minutes to restart. It matches the timeout of OpenAI's clients.
SINGLE_GROUP_HOLD_TIMEOUT_S = 600.0


class Unparsed(msgspec.Struct, frozen=True, kw_only=True):
    """Why the frontend cannot parse some requests for external workers, and relays them instead.

    Each field is a reason, or empty if the frontend can parse those requests.
    """

    all: str = ""
    #: Requests that need the chat template.
    chat: str = ""
    #: Requests with tools.
    tools: str = ""


class NodeArgs(msgspec.Struct, frozen=True, kw_only=True):
    """This launch's position in a multi-node worker group (SGLang's ``--nnodes``)."""

    count: int
    rank: int
    #: HOST:PORT at which the other nodes reach the first node (``--dist-init-addr``).
    head: str

    def flags(self) -> list[str]:
        return ["--nnodes", str(self.count), "--node-rank", str(self.rank), "--dist-init-addr", self.head]


class JoinArgs(msgspec.Struct, frozen=True, kw_only=True):
    """How a launch joins remote frontends as one worker group."""

    #: HOST:PORT of each frontend. The first connected frontend is the primary, which may modify the group.
    frontends: list[str]
    #: Name of the group, unique in the cluster.
    name: str
    host: str
    standby: bool = False
    #: None for a single-node group.
    node: NodeArgs | None = None
    #: CLOUD=URL, see `cluster.gateway.spot_watch`
    cloud_notices: str | None = None
    #: Whether this node belongs to no group until it replaces a lost node.
    spare: bool = False
    #: The commits that the frontends use (`upstream.hub`).
    commits: dict[str, str] = {}
    #: Whether the frontend drew the random seed, which it gives to every launch that joins. False if a flag gave it.
    has_drawn_seed: bool = False


class DeviceArgs(msgspec.Struct, frozen=True, kw_only=True):
    """The devices of a launch, and what it takes to start a group on others (`devices`)."""

    #: torch's name for their type.
    kind: str
    #: ``indices[g]`` has the device of each rank of group g on this host. Unlike ``gpu_ids``, distinct on CPUs too.
    indices: list[list[int]]
    #: The layout that the flags ask for.
    layout: Layout
    #: All of SGLang's flags, except those of `NodeArgs`.
    argv: list[str]
    #: Directory of injected device faults. None unless faults may be injected.
    faults: str | None = None
    #: By index, as of the launch. It lacks the devices whose driver gave none.
    uuids: dict[int, str] = {}


class LaunchPlan(msgspec.Struct, frozen=True, kw_only=True):
    """``plan.json`` in the run directory. The launcher computes it once for all processes."""

    version: int
    upstream: str
    launch_id: str
    kevlar: KevlarArgs
    tp_size: int
    pp_size: int
    #: Number of attention DP ranks in a group (``--attn-dp-size``). Each has its own requests, and together they span
    #: all ranks of the group.
    attn_dp_size: int = 1
    #: Whether decode groups receive KV from prefill groups through SGLang's KV transfer (`kv.disaggregation`).
    #: Otherwise KV cache replication brings it.
    transfers_kv: bool = False
    #: ``gpu_ids[g][r]`` is the device index of rank r in group g. All zeros on CPUs.
    gpu_ids: list[list[int]]
    #: Whether each group has a warm standby (`runtime.supervisor.warm_standby`).
    makes_next: bool = False
    #: Why the flags rule out a reset (`config.reset_support`). Empty if they allow one.
    why_no_reset: str = "the launch was not prepared for it"
    #: Whether supervisors start weight cache daemons (`weights.daemons`), and frontends refuse weight updates.
    has_weight_daemons: bool = False
    #: How the operator can make restarts load their weights faster. Empty if no flag applies.
    slow_load_advice: str = ""
    #: Whether the ranks run on GPUs rather than CPUs.
    on_device: bool = False
    #: Whether those GPUs use the host's memory, from which the stores take theirs too.
    has_unified_memory: bool = False
    host: str
    port: int
    #: File with SGLang's resolved ServerArgs. `runtime.launcher.prepare` pickles them, only for the same user on the
    #: same host.
    server_args_file: str
    #: Directory with the copies of the model's files (`upstream.model_files`). Empty if the originals are read.
    model_files: str = ""
    #: None if this launch has its own frontend.
    join: JoinArgs | None = None
    #: Settings on which all groups that serve the same requests must agree. None if no remote group can join.
    configuration: Configuration | None = None
    #: Settings on which all nodes of the group must agree. None for a single-node group.
    node_configuration: Configuration | None = None
    #: Environment variables that must be set before a rank's interpreter starts, such as ``LD_PRELOAD``.
    rank_environment: dict[str, str] = {}
    #: Whether GPUs are hidden from frontends, so that they preprocess images on the CPU (``--media-device``).
    hides_gpus_from_frontends: bool = False
    #: SGLang flags that configure another launch like this one.
    argv: list[str] = []
    #: Number of frontends that share ``port`` (SGLang's ``--tokenizer-worker-num``).
    frontends: int = 1
    #: Used only with external workers (``--worker-urls``).
    unread: Unparsed = Unparsed()
    #: Settings that a router adopted from its first worker (`router.workers.settings`).
    worker_settings: dict[str, object] = {}
    #: Whether the operator set limits on the router that its workers may not have.
    has_own_limits: bool = False
    #: whether a router was given a setting that it would otherwise adopt from its workers, besides paths of the model
    has_own_settings: bool = False
    #: The scheduler's init info, as reported by the first external worker. None if a worker group supplies it.
    init_info: dict[str, int | str] | None = None
    #: The fields of `kv.replication.host_memory.HostBudget`, which sizes the stores. Empty if there is no store.
    host_budget: dict[str, Any] = {}
    #: Why every resumed response is marked approximate. Empty if the flags allow an exact resume.
    why_approximate: str = ""
    #: Whether the hold time follows the measured start, because --hold-timeout was not given.
    measures_hold_timeout: bool = False
    #: Modules, with their arguments, that the launcher runs beside the groups (`runtime.launcher.helpers`).
    helpers: list[str] = []
    #: None on a single host without GPUs.
    devices: DeviceArgs | None = None
    #: 0 in the launch's plan. Grows with each new plan of one group (`group_plan`).
    revision: int = 0
    #: Whether the group runs on other devices than in the launch's plan, or on none. It then has no persistent memory.
    is_displaced: bool = False
    #: Why the group starts no rank on this host. Empty if it starts some.
    why_idle: str = ""

    @property
    def layout(self) -> Layout:
        return Layout(self.tp_size, self.pp_size)

    @property
    def is_reduced(self) -> bool:
        """Whether the group has fewer ranks than the flags ask for."""
        return self.devices is not None and self.layout != self.devices.layout

    @property
    def node(self) -> NodeArgs | None:
        return None if self.join is None else self.join.node

    def attn_dp_rank(self, tp_rank: int) -> int | None:
        """The attention DP rank that a TP rank belongs to. None without DP attention."""
        return None if self.attn_dp_size == 1 else tp_rank * self.attn_dp_size // self.tp_size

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
        """Memory names of all ranks' KV pools. If the pools are not persistent, only their sizes outlive the ranks."""
        needed = (self.kevlar.keep_kv == "on" and not self.is_displaced) or self.makes_next or self.has_unified_memory
        ranks = range(self.tp_size * self.pp_size if needed else 0)
        return [pool_name(group, rank) for group in range(self.kevlar.worker_groups) for rank in ranks]

    @property
    def stores(self) -> list[str]:
        """Names of the stores of replicated KV: one for each place of a rank on this host."""
        kevlar = self.kevlar
        needed = kevlar.shadow_memory != 0 and (kevlar.may_have_partner or kevlar.keep_kv != "off")
        places = range(len(self.ranks) if needed else 0)
        return [store_name(group, place) for group in range(kevlar.worker_groups) for place in places]

    @property
    def reforms(self) -> bool:
        """Whether the surviving ranks of a failed epoch can join the next one (`rank_reuse.reform_method`)."""
        return self.on_device and self.kevlar.reform == "on" and self.node is None

    @property
    def spare_ranks(self) -> int:
        """How many spare ranks each group keeps to replace a crashed rank."""
        return self.kevlar.spare_ranks if self.reforms else 0

    @property
    def keeps_on_device(self) -> bool:
        """Whether KV pools and weights persist in GPU memory across rank crashes."""
        return self.on_device and self.kevlar.keep_kv == "on"

    @property
    def shares_weights(self) -> bool:
        """Whether ranks with the same number on this host share one copy of their weights."""
        return not (self.on_device or self.is_displaced) and self.kevlar.worker_groups + self.makes_next > 1

    @property
    def persistent_memory_names(self) -> list[str]:
        """Names of all persistent memory, which outlives the ranks: KV pools and weights."""
        groups, ranks = range(self.kevlar.worker_groups), range(self.tp_size * self.pp_size)
        weights = [weights_name(group, rank) for group in groups for rank in ranks]
        return [*self.pools, *(weights if self.shares_weights or self.keeps_on_device else [])]


class Paths:
    """The name of every file in a run directory. No other code spells one out."""

    def __init__(self, run_dir: str, frontend: int = 0) -> None:
        """``frontend``: index of the frontend to which the per-frontend paths refer."""
        self.run_dir = run_dir
        self.frontend = frontend
        #: Suffix of per-frontend names. Empty for the first frontend.
        self._of_frontend = str(frontend or "")
        self.lock = f"{run_dir}/lock"
        self.plan = f"{run_dir}/plan.json"
        self.server_args = f"{run_dir}/server_args.pickle"
        #: See `runtime.launch_secret`.
        self.secret = f"{run_dir}/secret"
        self.control = f"ipc://{run_dir}/control{self._of_frontend}"
        self.prometheus = f"{run_dir}/metrics"
        #: SGLang's cache, for a user without a writable home.
        self.kernel_cache = f"{run_dir}/kernels"
        #: Directory with one file per process ("pid start_ticks"), which the janitor reads.
        self.processes = f"{run_dir}/processes"
        #: Run-time updates of weights and adapters, which a restarted frontend reads back.
        self.changes = f"{run_dir}/changes.pickle"
        #: This file exists while that log has an update, which a new launch would lose.
        self.has_changes = f"{self.changes}.any"
        #: Directory with copies of the LoRA adapters that this host's ranks have loaded.
        self.adapters = f"{run_dir}/adapters"
        #: The adapters that the server reports to routers (`weights.served_adapters`).
        self.served_adapters = f"{run_dir}/served_adapters.json"
        #: Directory with the commit of each name on the Hub (`upstream.hub`).
        self.hub = f"{run_dir}/hub"
        #: Directory with the launch's copy of the model's files, except for the weights (`upstream.model_files`).
        self.model_files = f"{run_dir}/model_files"
        #: Directory with what a starting rank needs to know of earlier loads (`worker.weights_id`).
        self.loads = f"{run_dir}/loads"
        #: This file exists once a frontend has taken over the commits of its first group.
        self.adopted_commits = f"{run_dir}/commits.adopted"
        #: All weight versions so far, in order.
        self.versions = f"{run_dir}/versions.json"
        #: The current external workers. Written once a worker is added or removed at run time.
        self.servers = f"{run_dir}/servers.json"
        #: Sockets at which this frontend receives, from other frontends: RPC calls, records of resumable streams, and
        #: forwarded HTTP requests.
        self.calls = f"{run_dir}/frontend{frontend}.calls"
        self.peers = f"{run_dir}/frontend{frontend}.peers"
        self.passed_on = f"{run_dir}/frontend{frontend}.http"
        #: This file exists once a client has opened a session (``/open_session``).
        self.sessions = f"{run_dir}/sessions"
        #: Where the launcher holds file descriptors of persistent GPU memory (`runtime.processes.persistent_memory`).
        self.kept_descriptors = f"{run_dir}/kept"
        #: The newest report of this host's device agent, and the first frontend's reply (`devices.protocol`).
        self.device_report = f"{run_dir}/devices.report"
        self.device_orders = f"{run_dir}/devices.orders"
        self.device_faults = f"{run_dir}/devices.faults"
        #: See `server.saved_drains`.
        self.drains = f"{run_dir}/drains.json"
        #: See `integrity.memory`.
        self.audits = f"{run_dir}/audits.msgpack"
        #: Locked by the frontend that is trying a suspected poison request.
        self.trial_lock = f"{run_dir}/trial.lock"
        #: Directory with a link to the memory of each KV pool and of each rank's weights.
        self.pools = f"{run_dir}/pools"
        #: Glob pattern for `trainer_members`.
        self.all_trainer_members = f"{glob.escape(run_dir)}/trainer.*"

    def shutdown_stage(self, stage: str) -> str:
        """See `runtime.processes.shutdown`."""
        return f"{self.run_dir}/shutdown.{stage}"

    def group_plan(self, group: int) -> str:
        return f"{self.run_dir}/g{group}.plan.json"

    def group_server_args(self, group: int, revision: int) -> str:
        return f"{self.run_dir}/g{group}r{revision}.server_args.pickle"

    def group_health(self, group: int) -> str:
        """Where the supervisor tells the device agent how the group fares."""
        return f"{self.run_dir}/g{group}.health"

    def switches(self, group: int) -> str:
        """Directory with the state of the group's optional features (`runtime.switch_files`)."""
        return f"{self.run_dir}/g{group}.switches"

    def promotion_speeds(self, group: int, rank: int) -> str:
        """What the rank's self-check has measured, for its successors (`kv.replication.payoff`)."""
        return f"{self.run_dir}/g{group}.rank{rank}.speeds"

    def canary(self, group: int, rank: int) -> str:
        """The rank's responses to the canary in its first epoch, for its successors too (`rank_reuse.canary`)."""
        return f"{self.run_dir}/g{group}.rank{rank}.canary"

    def epoch_file(self, group: int) -> str:
        return f"{self.run_dir}/g{group}.epoch"

    def gate_opened(self, group: int) -> str:
        """This file exists once an operator has opened the gate of the group (``--gated-launch-port``)."""
        return f"{self.run_dir}/g{group}.opened"

    def heartbeat(self, group: int, epoch: int, member: str) -> str:
        """``member`` is ``rank0``, ``rank1``, ... or ``detokenizer``."""
        return f"{self.run_dir}/g{group}e{epoch}.{member}.hb"

    def loop_heartbeat(self, pid: int) -> str:
        """The heartbeat of a process that the launcher monitors directly."""
        return f"{self.run_dir}/loop.{pid}.hb"

    def shadow_counters(self, group: int, epoch: int, rank: int) -> str:
        return f"{self.run_dir}/g{group}e{epoch}.rank{rank}.shadow"

    def weights(self, group: int, epoch: int, rank: int) -> str:
        """A rank writes the outcome of its last weight transfer here."""
        return f"{self.run_dir}/g{group}e{epoch}.rank{rank}.weights"

    def offers(self, rank: int) -> str:
        """Glob pattern for the sockets at which ranks with this number offer their weights to starting ranks."""
        return f"{glob.escape(self.run_dir)}/g*e*.offer{rank}"

    def disk_load_seconds(self, rank: int) -> str:
        """Records how many seconds a rank with this number took to load the model from disk."""
        return f"{self.run_dir}/rank{rank}.files"

    def shared_weights(self, group: int, rank: int) -> str:
        return f"{self.pools}/{weights_name(group, rank)}"

    def pool(self, group: int, rank: int) -> str:
        return f"{self.pools}/{pool_name(group, rank)}"

    def store(self, name: str) -> str:
        """The socket of a store's process."""
        return f"{self.run_dir}/{name}"

    def store_label(self, name: str) -> str:
        """See `kv.replication.inheritance`."""
        return f"{self.store(name)}.label"

    def mapped(self, group: int, rank: int) -> str:
        """This file exists once the rank has used the weights of a weight cache daemon."""
        return f"{self.run_dir}/g{group}.rank{rank}.mapped"

    def daemon_record(self, group: int) -> str:
        """See `weights.daemons.record`."""
        return f"{self.run_dir}/g{group}.daemons"

    def daemon_socket(self, group: int, rank: int) -> str:
        return f"{self.run_dir}/g{group}.daemon{rank}"

    def daemon_weights_id(self, pid: int, start_ticks: int) -> str:
        """The id of the weights that this weight cache daemon holds."""
        return f"{self.run_dir}/daemon.{pid}.{start_ticks}"

    def trainer_members(self, process_group: str) -> str:
        """Where a frontend reaches this server's members of a trainer's process group."""
        # The trainer chooses the name, which may not be a valid file name.
        return f"{self.run_dir}/trainer.{hashlib.sha256(process_group.encode()).hexdigest()[:16]}"

    def received(self, process_group: str) -> str:
        """The memory that holds the trainer's broadcast tensors, while there are any."""
        return f"{self.trainer_members(process_group)}.received"

    def channel(self, group: int, epoch: int, name: str) -> str:
        """ZMQ address of one epoch of a group. ``name`` is tokenizer, scheduler, rpc, shadow0, chaos0 and so on."""
        return f"ipc://{self.run_dir}/g{group}e{epoch}.{name}"

    def outputs(self, group: int, epoch: int) -> str:
        """The address at which the frontend receives the group's outputs."""
        return self.channel(group, epoch, f"tokenizer{self._of_frontend}")

    def requests(self, group: int, epoch: int) -> str:
        """The address at which the group receives the frontend's requests."""
        return self.channel(group, epoch, f"scheduler{self._of_frontend}")

    def counted(self, event: str) -> str:
        """Exists once a frontend has counted the event in the metrics, so that it is not counted twice."""
        return f"{self.run_dir}/counted.{event}"


def group_plan(paths: Paths, group: int) -> LaunchPlan:
    """The plan of one group's processes. It is the launch's plan until the group has to leave its devices."""
    return read_json_if_exists(paths.group_plan(group), LaunchPlan) or read_json(paths.plan, LaunchPlan)


def pool_name(group: int, rank: int) -> str:
    return f"g{group}.rank{rank}"


def store_name(group: int, place: int) -> str:
    """``place``: counts the group's ranks on this host."""
    return f"store{group}.{place}"


def weights_name(group: int, rank: int) -> str:
    return f"{pool_name(group, rank)}.weights"


def window_name(launch_id: str, group: int, epoch: int, rank: int, number: int) -> str:
    """Names the memory through which a rank sends KV, and the session that uses it."""
    return f"{instance_id(launch_id, group, epoch)}.window{rank}.{number}"


def member_record(name: str, pid: int) -> str:
    """Name of a member's file in ``Paths.processes``. The dots keep one name from being a prefix of another."""
    return f"{name}.{pid}."


def process_name(launch_id: str, group: int, pid: int) -> str:
    """Prefix for shared memory that a process keeps across epochs. The suffix must not start with a digit."""
    return f"kevlar-{launch_id}-g{group}p{pid}"


def instance_id(launch_id: str, group: int, epoch: int) -> str:
    """SGLang names its load snapshot in /dev/shm after this ID. The janitor finds it by ``launch_id``."""
    return f"kevlar-{launch_id}-g{group}e{epoch}"
