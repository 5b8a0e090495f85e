"""Starts a process of a worker group, up to the point where SGLang's own code takes over.

Ranks and detokenizers both use this: it imports SGLang with our changes, waits for the supervisor's orders, and ends
the process.
"""

from __future__ import annotations

import argparse
import contextlib
import faulthandler
import logging
import multiprocessing.process
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import psutil
import zmq

from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import EXIT_CONFIG, LaunchPlan, NodeArgs, Paths, instance_id, process_name
from sglang_kevlar.runtime import local_address
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter
from sglang_kevlar.runtime.processes.process import DUMP_STACKS
from sglang_kevlar.runtime.processes.status import StatusWriter
from sglang_kevlar.runtime.supervisor.orders import Order, OrderReader
from sglang_kevlar.upstream.releases import UpstreamMismatchError

if TYPE_CHECKING:
    from sglang.srt.server_args import PortArgs, ServerArgs

    from sglang_kevlar.upstream.contract import Role

#: how much is added to the score by which the kernel chooses what it ends, which counts memory in thousandths
_EXPENDABLE, _MOST = 300, 1000
_SCORE = Path("/proc/self/oom_score_adj")
#: As the number of tokens between two reports, this means "never": no answer is so long.
_NEVER = 1 << 62


class GroupMember:
    """This process, as a member of a worker group. Orders say which epoch it belongs to
    (`runtime.supervisor.orders`)."""

    def __init__(self, args: argparse.Namespace, role: Role, member: str) -> None:
        self.role = role
        self.paths = Paths(args.run_dir)
        self.group: int = args.group
        self.member = member
        self.status = StatusWriter(args.ready_fd)
        self.orders = OrderReader(args.orders_fd)
        self.plan = read_json(self.paths.plan, LaunchPlan)

    def load_upstream(self) -> ServerArgs:
        """Import SGLang, check that it and our changes to it are as expected, and load the launcher's arguments."""
        name_semaphores(process_name(self.plan.launch_id, self.group, os.getpid()))
        if self.plan.node is not None:
            show_other_nodes(self.plan.node)
        server_args = import_upstream(self.plan)

        from sglang.srt.utils import set_ulimit

        check_upstream(self.role)
        # In upstream, this process inherits both settings from its parent.
        set_ulimit()
        connect_soon()
        multiprocessing.set_start_method("spawn", force=True)
        return server_args

    def next_epoch(self) -> Incarnation | None:
        """Wait for the supervisor's next order. Returns None when the supervisor has gone."""
        order = self.orders.next()
        return None if order is None else Incarnation(self, order)


class Incarnation:
    """This process in one epoch of its group: its sockets and its heartbeat belong to that epoch alone."""

    def __init__(self, membership: GroupMember, order: Order) -> None:
        self.membership = membership
        self.paths, self.plan, self.group = membership.paths, membership.plan, membership.group
        self.epoch = order.epoch
        #: Without the KV that an earlier rank has left. With `ahead`, that is decided when this epoch takes over.
        self.afresh = order.afresh
        #: another epoch serves
        self.ahead = order.ahead
        self._dist_port = order.dist_port
        if order.dist_host is not None:
            # The ranks of a group on several hosts meet at another port in each epoch. Upstream would always use the
            # one in ``--dist-init-addr``.
            os.environ["SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"] = f"tcp://{order.dist_host}:{order.dist_port}"
        self.instance_id = instance_id(self.plan.launch_id, self.group, self.epoch)
        self.heartbeat = HeartbeatWriter(self.paths.heartbeat(self.group, self.epoch, membership.member))
        self._until_turn = contextlib.ExitStack()
        _tell_of_start(not order.ahead)

    def begin_ahead(self) -> None:
        """To be called before a rank takes memory that is to wait for its turn."""
        self._until_turn.enter_context(more_expendable())  # than the processes that serve

    def wait_for_turn(self) -> None:
        """Wait until the epoch has ended that serves while this one is made."""
        self.send({"status": "waits"})
        order = self.membership.orders.next()
        if order is None:
            os._exit(0)  # the supervisor has gone
        assert order.epoch == self.epoch, f"an order for epoch {order.epoch} came to epoch {self.epoch}"
        self.ahead, self.afresh = False, order.afresh
        self._until_turn.close()
        _tell_of_start(True)

    def send(self, message: dict[str, object]) -> None:
        """Tell the supervisor something about this epoch."""
        self.membership.status.send({**message, "epoch": self.epoch})

    def port_args(self) -> PortArgs:
        """The names of this epoch's sockets. No other epoch has the same, so closing them fences this epoch."""
        return port_args(partial(self.paths.channel, self.group, self.epoch), self._dist_port, self.instance_id)

    def label_metrics(self) -> None:
        """Add the group's number as a label to upstream's metrics.

        To be called after upstream's `publish`, and before anything creates a metric.
        """
        from sglang.srt.runtime_context import get_context, get_observability

        labels = {**(get_observability().extra_metric_labels or {}), "worker_group": str(self.group)}
        get_context().override("sglang_kevlar", extra_metric_labels=labels)


def port_args(channel: Callable[[str], str], port: int, instance: str) -> PortArgs:
    """``channel``: returns the address of the socket with this name. ``port``: where ranks meet."""
    from sglang.srt.server_args import PortArgs

    from sglang_kevlar.upstream.adapter import flags_api

    return PortArgs(
        **{field: channel(name) for field, name in flags_api.SCHEDULER_INPUTS.items()},
        tokenizer_ipc_name=channel("tokenizer"),
        detokenizer_ipc_name=channel("detokenizer"),
        nccl_port=port,
        metrics_ipc_name=channel("metrics"),
        tokenizer_worker_ipc_name=None,
        decoupled_spec_ipc_config=None,
        instance_id=instance,
    )


def show_other_nodes(node: NodeArgs) -> None:
    """Tell upstream and gloo which address of this host the other nodes can reach.

    To be called before torch or SGLang is imported.
    """
    address = local_address.towards(node.head)
    if address is None:
        return
    # Otherwise both look up this host's own name, which often gives a loopback address.
    if not os.environ.get("HOST_IP"):
        os.environ.setdefault("SGLANG_HOST_IP", address)
    for interface, addresses in psutil.net_if_addrs().items():
        if address in [each.address.partition("%")[0] for each in addresses]:
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)


def connect_soon() -> None:
    """Let the sockets of this process try to connect every 10 ms, and not every 100: the frontend opens the sockets of
    an epoch when the epoch is ready."""
    make = zmq.Context.socket

    def socket(context: zmq.Context[Any], *args: Any, **kwargs: Any) -> Any:
        made = make(context, *args, **kwargs)
        made.setsockopt(zmq.RECONNECT_IVL, 10)
        return made

    zmq.Context.socket = socket  # type: ignore[assignment]


@cache
def check_upstream(role: Role) -> None:
    """Check once that SGLang and our changes to it are as this kind of process expects them.

    A fork knows what its template has found.
    """
    from sglang_kevlar.upstream import contract, plugin

    contract.check(role)
    plugin.verify_applied()


def import_upstream(plan: LaunchPlan, computes: bool = True) -> ServerArgs:
    """Import SGLang with our plug-ins and patches, and load the arguments that the launcher resolved.

    ``computes``: this is, or forks, a process of a worker group.
    """
    from sglang_cpu import torchvision_shim
    from sglang_kevlar.upstream import known_warnings, missing_files, patches, saved_args

    # Upstream reads this when it is imported. It concerns requests that are not sent as streams, and those are only the
    # ones that no other group could continue (`core.in_flight`). They report nothing before their end, so that they
    # can simply run again when their group is lost.
    if computes:
        os.environ["SGLANG_FORCE_STREAM_INTERVAL"] = str(_NEVER)
    keep_progress_bars_local()
    known_warnings.silence()
    patches.install()
    torchvision_shim.install()
    missing_files.believe_mirrors()
    server_args = saved_args.load(plan.server_args_file)

    from sglang.srt.plugins import load_plugins

    load_plugins()
    return server_args


def _tell_of_start(whether: bool) -> None:
    """What SGLang says of the start of a waiting process would stand between the lines of those that serve."""
    for name in ("sglang", "sglang_cpu"):
        logging.getLogger(name).setLevel(logging.NOTSET if whether else logging.WARNING)


def name_group(module: ModuleType, group: int) -> None:
    """Name the group in SGLang's log lines, as SGLang names the rank there.

    ``module``: the one whose `configure_logger` gives this process its log.
    """
    configure = module.configure_logger

    def with_group(server_args: Any, prefix: str = "") -> None:
        configure(server_args, prefix=f" group {group}{prefix}")

    module.configure_logger = with_group  # type: ignore[attr-defined]


def keep_progress_bars_local() -> None:
    """Let tqdm use a lock that only this process knows.

    By default, tqdm creates a semaphore with its first progress bar, which Python reports as leaked when this process
    ends without cleaning up.
    """
    import tqdm

    tqdm.tqdm.set_lock(threading.RLock())


def name_semaphores(owner: str) -> None:
    """Put ``owner`` into the names of the semaphores that this process and its children create.

    After a crash, Python's resource tracker would remove them, but a supervisor kills the tracker, too. By their names,
    they are removed with everything else that ``owner`` left in /dev/shm.
    """
    # Python has no public function for this. Children copy the value from their parent.
    multiprocessing.process.current_process()._config["semprefix"] = f"/{owner}"  # type: ignore[attr-defined]
    # A tracker that notices the end of this process before it is killed too would warn of a leak, and then clean up.
    sys.warnoptions.append("ignore::UserWarning:multiprocessing.resource_tracker")


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser()
    parser.add_argument("--run-dir", required=True)
    for name in ("--group", "--ready-fd", "--orders-fd"):
        parser.add_argument(name, type=int, required=True)
    return parser


def run_member(membership: GroupMember, body: Callable[[], bool]) -> None:
    """Run ``body``, then end the process. ``body`` returns whether it ended as it should.

    The process ends at once, without waiting for threads: those of a broken engine could keep it and its group alive.
    """
    end_before_others()
    faulthandler.register(DUMP_STACKS)  # works while another thread holds the GIL
    status = 1
    try:
        status = 0 if body() else 1
    except UpstreamMismatchError as mismatch:
        print(f"sglang-kevlar: error: {mismatch}", file=sys.stderr)
        status = EXIT_CONFIG  # the supervisor does not try again, since the installed SGLang will not change
        membership.status.send({"status": "error", "error": describe(mismatch)})
    except BaseException as error:
        traceback.print_exc()
        status = error.code if isinstance(error, SystemExit) and isinstance(error.code, int) else 1
        membership.status.send({"status": "error", "error": describe(error)})
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def end_before_others() -> None:
    """If the machine runs out of memory, let the kernel end this process rather than one that all clients depend on."""
    with contextlib.suppress(OSError):
        _SCORE.write_text(str(min(_MOST, int(_SCORE.read_text(encoding="utf-8")) + _EXPENDABLE)), encoding="utf-8")


@contextlib.contextmanager
def more_expendable() -> Iterator[None]:
    """The same before all others that may be ended."""
    before = _SCORE.read_text(encoding="utf-8")
    end_before_others()
    yield
    with contextlib.suppress(OSError):
        _SCORE.write_text(before, encoding="utf-8")


def describe(error: BaseException) -> str:
    """The error in one line of limited length, for the operator."""
    text = " ".join(str(error).split())[:1000]
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
