"""Starts a member of a worker group, up to the point where SGLang's own code takes over.

Ranks and detokenizers both use this module. It imports SGLang with the patches applied, waits for the supervisor's
orders, and exits the process.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import multiprocessing.process
import os
import sys
import threading
import traceback
from collections.abc import Callable
from functools import cache, partial
from types import ModuleType
from typing import TYPE_CHECKING, Any

import msgspec
import psutil
import zmq

from sglang_kevlar.config.plan import EXIT_CONFIG, LaunchPlan, NodeArgs, Paths, group_plan, instance_id, process_name
from sglang_kevlar.core.causes import facts_of
from sglang_kevlar.runtime import local_address
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter
from sglang_kevlar.runtime.monitor.stacks import serve_stacks
from sglang_kevlar.runtime.processes import full_disks
from sglang_kevlar.runtime.processes.linux import raise_oom_score, raised_oom_score
from sglang_kevlar.runtime.processes.shutdown import outlast_drain
from sglang_kevlar.runtime.processes.status import StatusWriter
from sglang_kevlar.runtime.supervisor.orders import Order, OrderReader
from sglang_kevlar.upstream import hub, model_files
from sglang_kevlar.upstream.releases import UpstreamMismatchError

if TYPE_CHECKING:
    from sglang.srt.server_args import PortArgs, ServerArgs

    from sglang_kevlar.upstream.contract import Role

#: A stream interval, in tokens, that no response reaches.
_NEVER = 1 << 62


class GroupMember:
    """This process, as a member of a worker group. Orders say which epoch it belongs to
    (`runtime.supervisor.orders`)."""

    def __init__(self, args: argparse.Namespace, role: Role, member: str) -> None:
        self.role = role
        self.paths = Paths(args.run_dir)
        outlast_drain(self.paths)
        self.group: int = args.group
        self.member = member
        self.status = StatusWriter(args.ready_fd)
        self.orders = OrderReader(args.orders_fd)
        self.stacks_fd: int = args.stacks_fd
        self.plan = group_plan(self.paths, self.group)

    def load_upstream(self) -> ServerArgs:
        """Import SGLang, verify it and the patches, and load the arguments that the preparation resolved."""
        name_semaphores(process_name(self.plan.launch_id, self.group, os.getpid()))
        if self.plan.node is not None:
            advertise_local_address(self.plan.node)
        server_args = import_upstream(self.plan)

        from sglang.srt.utils import set_ulimit

        check_upstream(self.role)
        hub.install(self.paths.hub)
        # Under SGLang's launcher, this process would inherit the limits and the start method from its parent.
        set_ulimit()
        shorten_reconnect_interval()
        multiprocessing.set_start_method("spawn", force=True)
        return server_args

    def next_epoch(self) -> Incarnation | None:
        """Wait for the supervisor's next order. Returns None if the supervisor has exited."""
        order = self.orders.next()
        return None if order is None else Incarnation(self, order)


class Incarnation:
    """This process in one epoch of its group: its sockets and its heartbeat belong to that epoch alone."""

    def __init__(self, membership: GroupMember, order: Order) -> None:
        self.membership = membership
        self.paths, self.plan, self.group = membership.paths, membership.plan, membership.group
        self.epoch = order.epoch
        #: Whether to discard the KV cache that an earlier rank left. For a warm standby, this is set at promotion.
        self.afresh = order.afresh
        #: whether this epoch is a warm standby that has not been promoted yet
        self.ahead = order.ahead
        #: for how long this process is worn once the epoch is ready (`core.recovery.Probation`)
        self.worn_s = order.worn_s
        self._dist_port = order.dist_port
        if order.dist_host is not None:
            # A multi-node group has a new rendezvous port in each epoch. SGLang would always use the port of
            # ``--dist-init-addr``.
            os.environ["SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"] = f"tcp://{order.dist_host}:{order.dist_port}"
        self.instance_id = instance_id(self.plan.launch_id, self.group, self.epoch)
        self.heartbeat = HeartbeatWriter(self.paths.heartbeat(self.group, self.epoch, membership.member))
        self._until_promotion = contextlib.ExitStack()
        _set_startup_logging(not order.ahead)

    def begin_ahead(self) -> None:
        """Call this before a rank of a warm standby allocates memory."""
        self._until_promotion.enter_context(raised_oom_score())  # the OOM killer spares the serving epoch

    def wait_for_promotion(self) -> None:
        """Report that this warm standby is ready, and block until it is promoted."""
        self.send({"status": "waits"})
        order = self.membership.orders.next()
        if order is None:
            os._exit(0)  # the supervisor has exited
        assert order.epoch == self.epoch, f"an order for epoch {order.epoch} came to epoch {self.epoch}"
        self.ahead, self.afresh = False, order.afresh
        self._until_promotion.close()
        _set_startup_logging(True)

    def send(self, message: dict[str, object]) -> None:
        """Send the supervisor a status message about this epoch."""
        if message["status"] == "error":
            # Only this process can tell: the supervisor frees the shared memory of a start that has failed.
            ranks = len(self.plan.gpu_ids[self.group])
            error = full_disks.explain_failed_start(str(message["error"]), self.paths.run_dir, ranks)
            message = {**message, "error": error}
        self.membership.status.send({**message, "epoch": self.epoch})

    def port_args(self) -> PortArgs:
        """The addresses of this epoch's sockets. No other epoch shares them, so closing them fences this epoch."""
        return port_args(partial(self.paths.channel, self.group, self.epoch), self._dist_port, self.instance_id)

    def label_metrics(self) -> None:
        """Add the group's number as a label to SGLang's metrics.

        Call this after SGLang's `publish`, and before any metric is created.
        """
        from sglang.srt.runtime_context import get_context, get_observability

        labels = {**(get_observability().extra_metric_labels or {}), "worker_group": str(self.group)}
        get_context().override("sglang_kevlar", extra_metric_labels=labels)


def port_args(channel: Callable[[str], str], port: int, instance: str) -> PortArgs:
    """``channel``: returns the address of the socket with a given name. ``port``: the ranks' rendezvous port."""
    from sglang.srt.server_args import PortArgs

    return PortArgs(
        scheduler_input_ipc_name=channel("scheduler"),
        tokenizer_ipc_name=channel("tokenizer"),
        detokenizer_ipc_name=channel("detokenizer"),
        nccl_port=port,
        metrics_ipc_name=channel("metrics"),
        tokenizer_worker_ipc_name=None,
        decoupled_spec_ipc_config=None,
        instance_id=instance,
    )


def advertise_local_address(node: NodeArgs) -> None:
    """Tell SGLang and gloo which address of this host the other nodes can reach.

    Call this before torch or SGLang is imported.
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


def shorten_reconnect_interval() -> None:
    """Make this process's ZMQ sockets reconnect every 10 ms instead of every 100 ms.

    The frontend binds the sockets of an epoch only when the epoch is ready.
    """
    make = zmq.Context.socket

    def socket(context: zmq.Context[Any], *args: Any, **kwargs: Any) -> Any:
        made = make(context, *args, **kwargs)
        made.setsockopt(zmq.RECONNECT_IVL, 10)
        return made

    zmq.Context.socket = socket  # type: ignore[assignment]


@cache
def check_upstream(role: Role) -> None:
    """Check once that SGLang and the patches are as this role expects.

    A forked member inherits the fork server's result.
    """
    from sglang_kevlar.upstream import contract, plugin

    contract.check(role)
    if role == "rank":  # the results are cached; later, a starting scheduler has replaced some of these seams
        contract.moved("kv-reuse")
        contract.moved("audits")
    plugin.verify_applied()


def import_upstream(plan: LaunchPlan, computes: bool = True) -> ServerArgs:
    """Import SGLang with the plug-ins and patches, and load the arguments that the preparation resolved.

    ``computes``: whether this process is a member of a worker group, or forks members.
    """
    from sglang_cpu import torchvision_shim
    from sglang_kevlar.upstream import contract, known_warnings, missing_files, patches, saved_args, without_platform

    # SGLang reads this at import. It affects only requests that are sent to a group without streaming, which are those
    # that no other group could resume (`server.in_flight`). They produce no output until they finish, so they can
    # simply be retried when their group is lost.
    if computes:
        os.environ["SGLANG_FORCE_STREAM_INTERVAL"] = str(_NEVER)
    contract.set_switched_off(plan.kevlar.disable_features)
    keep_progress_bars_local()
    known_warnings.silence()
    patches.install()
    torchvision_shim.install()
    missing_files.accept_bare_404()
    server_args = saved_args.load(plan.server_args_file)

    from sglang.srt.plugins import load_plugins

    load_plugins()
    if plan.kevlar.has_only_remote_groups:
        without_platform.skip_checks()
    if plan.model_files:
        model_files.install(plan.model_files)
    return server_args


def _set_startup_logging(enabled: bool) -> None:
    """Silence the startup log of a warm standby, which would be interleaved with the log of the serving epoch."""
    for name in ("sglang", "sglang_cpu"):
        logging.getLogger(name).setLevel(logging.NOTSET if enabled else logging.WARNING)


def name_group(module: ModuleType, group: int) -> None:
    """Add the group to the prefix of SGLang's log lines, which already names the rank.

    ``module``: the module whose `configure_logger` sets up logging for this process.
    """
    configure = module.configure_logger

    def with_group(server_args: Any, prefix: str = "") -> None:
        configure(server_args, prefix=f" group {group}{prefix}")

    module.configure_logger = with_group  # type: ignore[attr-defined]


def keep_progress_bars_local() -> None:
    """Give tqdm a process-local lock.

    By default, tqdm creates a semaphore with its first progress bar, which Python reports as leaked when this process
    exits without cleaning up.
    """
    import tqdm

    tqdm.tqdm.set_lock(threading.RLock())


def name_semaphores(owner: str) -> None:
    """Put ``owner`` into the names of the semaphores that this process and its children create.

    After a crash, Python's resource tracker would remove them, but the supervisor kills the tracker too. With these
    names, they are removed with everything else that ``owner`` left in /dev/shm.
    """
    # Python has no public function for this. Children copy the value from their parent.
    multiprocessing.process.current_process()._config["semprefix"] = f"/{owner}"  # type: ignore[attr-defined]
    # A tracker that sees this process exit before it is killed itself would warn of a leak, and then clean up.
    sys.warnoptions.append("ignore::UserWarning:multiprocessing.resource_tracker")


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser()
    parser.add_argument("--run-dir", required=True)
    for name in ("--group", "--stacks-fd", "--ready-fd", "--orders-fd"):
        parser.add_argument(name, type=int, required=True)
    return parser


def run_member(membership: GroupMember, body: Callable[[], bool]) -> None:
    """Run ``body``, which returns whether it succeeded, and then exit the process.

    The exit does not wait for threads: those of a broken engine could keep the process and its group alive.
    """
    raise_oom_score()
    serve_stacks(membership.stacks_fd)
    status = 1
    try:
        status = 0 if body() else 1
    except UpstreamMismatchError as mismatch:
        print(f"sglang-kevlar: error: {mismatch}", file=sys.stderr)
        status = EXIT_CONFIG  # no restart, since the installed SGLang will not change
        membership.status.send(error_status(mismatch))
    except BaseException as error:
        if isinstance(error, SystemExit) and isinstance(error.code, int):
            status = error.code  # SGLang has logged the exception, which the supervisor quotes
        else:
            traceback.print_exc()
            membership.status.send(error_status(error))
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def error_status(error: BaseException) -> dict[str, object]:
    """The status message about an exception that ends a start."""
    text = describe(error)
    return {"status": "error", "error": text, "facts": msgspec.to_builtins(facts_of(error, text))}


def describe(error: BaseException) -> str:
    """The error in one line of limited length, for the operator."""
    text = " ".join(str(error).split())[:1000]
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
