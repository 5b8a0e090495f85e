"""The preparation decides everything that all processes of a launch must agree on.

Only this process parses SGLang's flags. It checks what can be checked before anything starts, resolves the arguments,
and writes ``server_args.pickle`` and ``plan.json`` into the run directory. It also decides what every process would
otherwise decide for itself: the random seed, the ids of LoRA adapters, and the parsers for the chat template. Features
take part through `runtime.launcher.plugins`.

The exit status is 0, or 2 if SGLang cannot parse the command line (argparse), or ``EXIT_CONFIG`` if the launch cannot
work.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import os
import sys
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from sglang_kevlar.config import (
    api_keys,
    checks,
    drop_in,
    flag_errors,
    frontend_count,
    given_flags,
    group_count,
    media_device,
    support_matrix,
)
from sglang_kevlar.config.checks import DevicesRefusedError, LaunchRefusedError
from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.config.plan import (
    EXIT_CONFIG,
    PROTOCOL_VERSION,
    SINGLE_GROUP_HOLD_TIMEOUT_S,
    JoinArgs,
    KevlarArgs,
    LaunchPlan,
    NodeArgs,
    Paths,
)
from sglang_kevlar.config.reset_support import why_no_reset
from sglang_kevlar.config.start_summary import fates, flag_warnings, summary, untested_warning, why_approximate
from sglang_kevlar.config.support_table import KINDS, RECOMPUTED, Kind, Served
from sglang_kevlar.config.warm_standby_support import why_no_warm_standby
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.runtime.launcher import upstream_check
from sglang_kevlar.runtime.launcher.plugins import FrontendLaunch, LaunchRequest, PreparationPlugin, ResolvedLaunch
from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.upstream import contract, hub, model_files, saved_args, without_platform
from sglang_kevlar.upstream.releases import is_untested

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

logger = logging.getLogger(__name__)

#: Paths that probes, Prometheus, the dashboard and routers poll, and that would flood the access log.
PROBES = (
    *("/ready", "/readiness", "/liveness", "/health", "/metrics", "/kevlar/status", "/kevlar/history"),
    *("/v1/loads", "/v1/models", "/model_info", "/get_model_info", "/kevlar/handover"),
)

_PREFETCH_ENV = "SGLANG_ENABLE_WEIGHT_PAGE_CACHE_PREFETCH"

#: the start of the warning for each field of `config.plan.Unparsed`
_RELAYED = {
    "all": "All requests are relayed to a worker unchanged",
    "chat": "Chat requests are relayed to a worker unchanged",
    "tools": "Requests with tools are relayed to a worker unchanged",
}


def main(argv: Sequence[str], make_plugins: Callable[[KevlarArgs], Sequence[PreparationPlugin]]) -> int:
    if "--" not in argv:
        raise SystemExit("usage: prepare --run-dir D --launch-id I --kevlar JSON -- <sglang flags>")
    split = list(argv).index("--")
    parser = argparse.ArgumentParser(prog="prepare")
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--launch-id", required=True)
    parser.add_argument("--kevlar", required=True, help="KevlarArgs as JSON")
    parser.add_argument("--left-open", nargs="*", default=[], help="fields of KevlarArgs to be decided here")
    parser.add_argument("--join", help="JoinArgs as JSON: one worker group for frontends on other hosts, without HTTP")
    parser.add_argument("--sockets", type=int, nargs="*", default=[], help="descriptors that the launcher listens on")
    parser.add_argument("--no-http", action="store_true", help="an offline engine, without HTTP")
    own = parser.parse_args(argv[:split])
    kevlar = api_keys.with_worker_keys(msgspec.json.decode(own.kevlar, type=KevlarArgs))
    join = None if own.join is None else msgspec.json.decode(own.join, type=JoinArgs)
    http = not own.no_http and join is None
    paths, flags = Paths(own.run_dir), list(argv[split + 1 :])
    try:
        prepare(paths, own.launch_id, kevlar, flags, http, join, own.left_open, own.sockets, make_plugins(kevlar))
    except LaunchRefusedError as refusal:
        drop_in.report_refusal(str(refusal))
        return EXIT_CONFIG
    return 0


def prepare(
    paths: Paths,
    launch_id: str,
    kevlar: KevlarArgs,
    argv: list[str],
    http: bool = True,
    join: JoinArgs | None = None,
    left_open: Collection[str] = (),
    sockets: Sequence[int] = (),
    plugins: Sequence[PreparationPlugin] = (),
) -> LaunchPlan:
    """Write the launch plan and the resolved arguments. Raises LaunchRefusedError.

    ``left_open``: fields of ``kevlar`` that the operator did not set (`config.cli.left_open`). ``sockets``: descriptors
    that the launcher already listens on (`HeldPorts.listen`).
    """
    request = LaunchRequest(paths, argv, join, sockets)
    node = None if join is None else join.node
    kevlar = _complete_flags(kevlar, request, plugins)
    environment, search_path = dict(os.environ), list(sys.path)
    for plugin in plugins:
        plugin.check_flags(kevlar, request)
    upstream_check.load()
    contract.set_switched_off(kevlar.disable_features)

    # Parse SGLang's flags, and take over those that start processes.
    for plugin in plugins:
        argv = plugin.choose_argv(argv, _parsed)
    server_args = _parse(argv)
    _check_supported(server_args, node)
    why_no_gpu = _why_no_gpu(kevlar, server_args.device, left_open, joins=join is not None)
    asks_for_weight_daemons = _take_over_weight_daemons(server_args)
    frontends, why_fewer = _take_over_tokenizer_workers(server_args, kevlar, http)
    replicas = server_args.dp_size
    if replicas != 1:
        kevlar = _with_replicas(kevlar, replicas, "worker_groups" in left_open, join)
        left_open = [name for name in left_open if name != "worker_groups"]
        argv = _make_one_replica(server_args, argv)
    checks.peers(kevlar, server_args.batch_notify_size)
    checks.tracing(server_args.enable_trace)
    if http:
        _check_admin_port(kevlar, server_args)
        _set_up_prometheus_port(kevlar, server_args)

    # Resolve the flags, and decide what depends on the model and the host.
    _check_model_path(server_args)
    owns_model = _owns_model(plugins)
    if owns_model:
        _pin_names(paths, server_args, join)
        _pin_files(paths, server_args)
    if kevlar.has_only_remote_groups:
        _resolve_like_replicas(FrontendLaunch(launch_id, kevlar, server_args, _decided(server_args), argv), plugins)
    else:
        _resolve_and_check(server_args, node)
    if owns_model:
        _pin_files(paths, _decided(server_args))  # SGLang may have chosen a template, or downloaded the model
    used, kinds = _served(server_args)
    why_no_kv_reuse = _why_no_kv_reuse(server_args, used, kinds, owns_model)
    if why_no_kv_reuse:
        kevlar = msgspec.structs.replace(kevlar, keep_kv="off", shadow_memory=0)
    capacity = group_count.HostCapacity(_decided(server_args).device)
    kevlar, why_no_more_groups = _with_groups(kevlar, left_open, server_args, capacity)
    _check_weights(kevlar, server_args, join)
    _share_host_memory(kevlar, server_args, capacity)

    # Make the plan, and write it.
    plan = _plan(paths, launch_id, kevlar, server_args, node, capacity.devices, replicas)
    launch = ResolvedLaunch(
        paths=paths,
        server_args=server_args,
        view=_decided(server_args),
        argv=argv,
        join=join,
        has_remote_groups=join is not None or kevlar.listen is not None,
        can_copy_kv=not why_no_kv_reuse and node is None,
        why_no_more_groups=why_no_more_groups,
        why_no_kv_reuse=why_no_kv_reuse,
        asks_for_weight_daemons=asks_for_weight_daemons,
    )
    for plugin in plugins:
        plan = plugin.extend_plan(plan, launch)
    why_no_standby = _why_no_standby(plan, launch, node, plugins)
    plan = msgspec.structs.replace(plan, makes_next=why_no_standby is None, frontends=frontends)
    plan = msgspec.structs.replace(plan, why_no_reset=_why_no_reset(plan, launch, plugins))
    plan = msgspec.structs.replace(plan, why_approximate=why_approximate(used))
    plan = msgspec.structs.replace(plan, measures_hold_timeout=_measures_hold_timeout(kevlar, left_open))
    plan = _with_process_environments(plan, kevlar, server_args)
    if plan.has_weight_daemons:
        _declare_weight_daemons(server_args)
    saved_args.save(paths.server_args, server_args, saved_args.changes_since(environment, search_path))
    write_atomically(paths.plan, msgspec.json.format(msgspec.json.encode(plan), indent=2))

    _log_commits()
    if kevlar.worker_groups:
        _warn_of_host_limits()
    if join is None:
        text = summary(kevlar, plan.gpu_ids, capacity.devices, why_no_more_groups, why_no_gpu, plan.makes_next)
        logger.info("SGLang-Kevlar: %s.", _summary_of(plugins, text))
        _warn_of_frontend_limits(plan, why_fewer)
        if owns_model:
            dtype = str(getattr(_model_config(server_args), "dtype", server_args.dtype)).removeprefix("torch.")
            logger.info("%s.", fates(used, kinds, dtype, plan.on_device))
            _log_fault_tolerance(kevlar, plan, used, kinds, why_no_standby)
    return plan


def check_without_model(kevlar: KevlarArgs, argv: list[str]) -> ServerArgs:
    """Those checks of `prepare` that need no model, for a router's dry run. Raises LaunchRefusedError."""
    checks.cluster_key(kevlar)
    upstream_check.load()
    server_args = _parse([*argv, "--model-path=none"])
    _check_supported(server_args, None)
    checks.tracing(server_args.enable_trace)
    _check_admin_port(kevlar, server_args)
    _set_up_prometheus_port(kevlar, server_args)
    return server_args


def resolve_again(kevlar: KevlarArgs, argv: list[str], node: NodeArgs | None) -> ServerArgs:
    """Resolve other flags for one group of a launch, as `prepare` would. Raises LaunchRefusedError."""
    server_args = _parse(argv)
    _take_over_weight_daemons(server_args)
    _take_over_tokenizer_workers(server_args, kevlar, http=False)
    _set_up_prometheus_port(kevlar, server_args)
    _resolve_and_check(server_args, node)
    _share_host_memory(kevlar, server_args, group_count.HostCapacity("cpu"))
    return server_args


def _why_no_gpu(kevlar: KevlarArgs, device: str | None, left_open: Collection[str], joins: bool) -> str:
    """See `checks.why_no_gpu`. A server that others can join needs no GPU: it starts as many groups as fit, or none."""
    may_have_no_groups = "worker_groups" in left_open and kevlar.listen is not None and device == "cuda"
    return checks.why_no_gpu(device, joins) if kevlar.worker_groups and not may_have_no_groups else ""


def _complete_flags(kevlar: KevlarArgs, request: LaunchRequest, plugins: Sequence[PreparationPlugin]) -> KevlarArgs:
    """Add the values that features derive, and check the cluster key of the result."""
    for plugin in plugins:
        kevlar = plugin.complete_flags(kevlar, request)
    checks.cluster_key(kevlar)
    return kevlar


def _take_over_weight_daemons(server_args: ServerArgs) -> bool:
    """Whether the flags ask for daemons. SGLang resolves them as if not, since every group must work without too."""
    if server_args.weight_cache_mode != "daemon":
        return False
    server_args.weight_cache_mode = "off"
    return True


def _declare_weight_daemons(server_args: ServerArgs) -> None:
    """Only now, so that the configuration that other hosts compare is the same with and without daemons."""
    from sglang.srt.arg_groups.overrides import declare_resolution

    declare_resolution(server_args, "sglang_kevlar", weight_cache_mode="daemon")


def _take_over_tokenizer_workers(server_args: ServerArgs, kevlar: KevlarArgs, http: bool) -> tuple[int, str]:
    """Turn --tokenizer-worker-num into frontends. Returns their number, and why it is lower than the flag, if it is."""
    frontends, why_fewer = frontend_count.choose(server_args, kevlar) if http else (1, "")
    # Each frontend is one tokenizer worker, so SGLang must see a server that has only one.
    server_args.tokenizer_worker_num, server_args.enable_http_worker_reuseport = 1, False
    return frontends, why_fewer


def _make_one_replica(server_args: ServerArgs, argv: list[str]) -> list[str]:
    """Set --dp-size to 1 in ``server_args``, and return flags that say the same."""
    server_args.dp_size = 1
    return [*argv, "--dp-size", "1"]  # groups that join get these flags, and each of them is one replica


def _check_admin_port(kevlar: KevlarArgs, server_args: ServerArgs) -> None:
    if not kevlar.admin_port:
        return
    if kevlar.admin_port == server_args.port:
        raise LaunchRefusedError(
            f"--admin-port {kevlar.admin_port}: --port is the same; choose another port for one of them"
        )


def _set_up_prometheus_port(kevlar: KevlarArgs, server_args: ServerArgs) -> None:
    """Turn on SGLang's metrics for --prometheus-port, which must differ from the other ports."""
    if not kevlar.prometheus_port:
        return
    server_args.enable_metrics = True
    if kevlar.prometheus_port in (server_args.port, kevlar.admin_port):
        raise LaunchRefusedError(f"--prometheus-port {kevlar.prometheus_port}: another port of this server is the same")


def _check_model_path(server_args: ServerArgs) -> None:
    """Refuse a local path that does not exist, or announce a lookup on the model hub."""
    if absent := flag_errors.missing(server_args.model_path):  # on a host that joins
        raise LaunchRefusedError(f"--model-path {absent}")
    if _loads_model_config(server_args) and not os.path.exists(server_args.model_path):
        # The hub's client logs nothing while it waits, and it may retry for minutes.
        logger.info("%s is not a local directory. Looking it up on the model hub.", server_args.model_path)


def _pin_names(paths: Paths, server_args: ServerArgs, join: JoinArgs | None) -> None:
    """Resolve the names in the flags now, so that groups of other hosts get their commits too."""
    if not _loads_model_config(server_args):
        return
    names = [
        (server_args.model_path, server_args.revision),
        (server_args.tokenizer_path, server_args.revision),
        (server_args.speculative_draft_model_path, server_args.speculative_draft_model_revision),
    ]
    for adapter in server_args.lora_paths or ():
        names.append((adapter["lora_path"] if isinstance(adapter, dict) else adapter.split("=", 1)[-1], None))
    hub.install(paths.hub)
    hub.adopt({} if join is None else join.commits)
    for name, revision in names:
        hub.pin(name, revision)


def _log_commits() -> None:
    for reference, commit in hub.commits().items():
        logger.info("%s is commit %s until the next launch.", reference, commit)


def _pin_files(paths: Paths, flags: Any) -> None:
    model_files.install(paths.model_files)
    model_files.keep(flags)


def _resolve_and_check(server_args: ServerArgs, node: NodeArgs | None) -> None:
    """Resolve the arguments, and check the values that SGLang has decided."""
    _resolve(server_args)
    _check_supported(server_args, node, resolved=True)
    checks.dp_attention(_decided(server_args).attn_dp_size, _model_config(server_args))


def _resolve_like_replicas(launch: FrontendLaunch, plugins: Sequence[PreparationPlugin]) -> None:
    """Resolve the arguments of a frontend with the decisions of its replicas, which have also checked them."""
    from sglang.srt.entrypoints.engine import _set_envs_and_config
    from sglang.srt.utils import configure_logger

    server_args = launch.server_args
    configure_logger(server_args)
    with _as_refusal(server_args):
        without_platform.begin(server_args)
        _model_config(server_args)
    decided = {name: value for plugin in plugins for name, value in plugin.decisions_of_replicas(launch).items()}
    with _as_refusal(server_args):
        without_platform.finish(server_args, decided)
        _keep_media_in_host_memory(server_args)
        _set_envs_and_config(server_args)


def _why_no_kv_reuse(server_args: ServerArgs, used: list[Served], kinds: list[Kind], owns_model: bool) -> str:
    """The flags, model, SGLang release or host that rule out KV reuse, or "". Logs the features the release lacks."""
    causes = [support_matrix.option(row.field) for row in used if row.recovery_mode == RECOMPUTED or row.alone]
    causes += [kind.name.lower() for kind in kinds if kind.recovery_mode == RECOMPUTED]
    if owns_model:
        upstream_check.warn_of_lost_features(speculates=bool(server_args.speculative_algorithm))
        if not causes and not contract.holds_or_warn("kv-reuse"):
            causes.append("this SGLang release")
        if not linux.has_memfds():  # the stores would fill the disk
            causes.append("a host that refuses memfd_create")
    return f"KV is not reused with {' or '.join(causes)}" if causes else ""


def _check_weights(kevlar: KevlarArgs, server_args: ServerArgs, join: JoinArgs | None) -> None:
    if kevlar.worker_groups and join is None and server_args.weight_cache_mode == "off":
        checks.weights(server_args.model_path, _decided(server_args).load_format)


def _share_host_memory(kevlar: KevlarArgs, server_args: ServerArgs, host: group_count.HostCapacity) -> None:
    if warning := group_count.share(server_args, _decided(server_args), kevlar.worker_groups, host.memory):
        logger.warning("%s.", warning)


def _why_no_reset(plan: LaunchPlan, launch: ResolvedLaunch, plugins: Sequence[PreparationPlugin]) -> str:
    return next(filter(None, (plugin.why_no_reset() for plugin in plugins)), "") or why_no_reset(plan, launch.view)


def _measures_hold_timeout(kevlar: KevlarArgs, left_open: Collection[str]) -> bool:
    # The launch of a multi-node server passes that default to its frontend as a flag.
    is_default = not kevlar.worker_groups and kevlar.hold_timeout == SINGLE_GROUP_HOLD_TIMEOUT_S
    return is_default or "hold_timeout" in left_open


def _owns_model(plugins: Sequence[PreparationPlugin]) -> bool:
    return not any(plugin.leaves_model_to_workers() for plugin in plugins)


def _summary_of(plugins: Sequence[PreparationPlugin], default: str) -> str:
    return next(filter(None, (plugin.summary() for plugin in plugins)), default)


def _why_no_standby(
    plan: LaunchPlan, launch: ResolvedLaunch, node: NodeArgs | None, plugins: Sequence[PreparationPlugin]
) -> str | None:
    """The first reason against a warm standby; None if the groups get one."""
    reason = "the group spans several hosts" if node else why_no_warm_standby(plan, launch.view)
    for plugin in plugins:
        reason = reason or plugin.why_no_warm_standby(plan, launch)
    return reason


def _with_process_environments(plan: LaunchPlan, kevlar: KevlarArgs, server_args: ServerArgs) -> LaunchPlan:
    """Add the environment variables of the ranks, and whether the frontends see the GPUs."""
    if kevlar.worker_groups and _decided(server_args).enable_memory_saver:
        plan = msgspec.structs.replace(plan, rank_environment=_memory_saver_environment())
    if plan.on_device and (model_config := _model_config(server_args)) is not None and model_config.is_multimodal:
        hides = media_device.hides_gpus(kevlar, model_config.hf_config.architectures or ())
        if hides:
            media_device.preprocess_on_cpu(server_args)
        plan = msgspec.structs.replace(plan, hides_gpus_from_frontends=hides)
    return plan


def _warn_of_host_limits() -> None:
    for limitation in linux.limitations():
        logger.warning("%s.", limitation)
    if os.environ.get(_PREFETCH_ENV, "").lower() in ("1", "true", "y", "yes"):
        logger.warning(
            "%s has no effect, because only SGLang's own launcher reads it. Use --weight-loader-prefetch-checkpoints, "
            "which also applies to restarts.",
            _PREFETCH_ENV,
        )


def _warn_of_frontend_limits(plan: LaunchPlan, why_fewer: str) -> None:
    """``why_fewer``: why there are fewer frontends than the operator asked for; empty if there are not."""
    if why_fewer:
        logger.warning("--tokenizer-worker-num: %d frontend(s) instead, because %s.", plan.frontends, why_fewer)
    for what, why in msgspec.structs.asdict(plan.unread).items():
        if why:
            logger.warning("%s, and fail over as in relay mode: %s.", _RELAYED[what], why)


def _log_fault_tolerance(
    kevlar: KevlarArgs, plan: LaunchPlan, used: list[Served], kinds: list[Kind], why_no_standby: str | None
) -> None:
    """Log which recovery flags have no effect, and what no test has covered."""
    if (kevlar.reform == "on" or kevlar.spare_ranks) and not plan.on_device:
        logger.warning("--reform on and --spare-ranks are for GPUs and change nothing here. See --next-epoch.")
    if kevlar.next_epoch == "on" and why_no_standby is not None:
        logger.warning("--next-epoch on: the warm standby is off: %s.", why_no_standby)
    for text in flag_warnings(used):
        logger.warning("%s", text)
    if warning := untested_warning(used, kinds):
        logger.warning("%s.", warning)


def _memory_saver_environment() -> dict[str, str]:
    """The variables that SGLang sets while it starts a scheduler with ``--enable-memory-saver``."""
    from sglang.srt.utils.torch_memory_saver_adapter import TorchMemorySaverAdapter

    before = dict(os.environ)
    try:
        with TorchMemorySaverAdapter.create(enable=True).configure_subprocess():
            return {name: value for name, value in os.environ.items() if before.get(name) != value}
    except Exception as error:
        raise DevicesRefusedError(
            f"--enable-memory-saver: torch_memory_saver cannot be used: {describe_error(error)}"
        ) from error


def _with_replicas(kevlar: KevlarArgs, replicas: int, free_to_choose: bool, join: JoinArgs | None) -> KevlarArgs:
    """Turn SGLang's --dp-size into worker groups: both give the number of model replicas."""
    flag = f"--dp-size {replicas}"
    if join is not None:
        raise LaunchRefusedError(f"{flag}: a launch that joins is one worker group; start this command once for each")
    if not free_to_choose and kevlar.worker_groups != replicas:
        raise LaunchRefusedError(
            f"{flag}: says that there are {replicas} worker groups, and --worker-groups {kevlar.worker_groups} that "
            f"there are {kevlar.worker_groups}; leave one of them out"
        )
    if kevlar.standby_groups >= replicas:
        raise LaunchRefusedError(
            f"--standby-groups {kevlar.standby_groups}: must be less than {flag}, so that one group serves"
        )
    return msgspec.structs.replace(kevlar, worker_groups=replicas)


def _with_groups(
    kevlar: KevlarArgs, left_open: Collection[str], server_args: ServerArgs, host: group_count.HostCapacity
) -> tuple[KevlarArgs, str]:
    """Choose the values that the operator did not set.

    Returns the new ``kevlar``, and why there are no more groups if their number was chosen here.
    """
    reason = ""
    if "worker_groups" in left_open:
        view = _decided(server_args)
        needs = group_count.needs_of(view, _model_config(server_args), view.tp_size * view.pp_size, host.memory)
        chosen = group_count.choose(needs, host, standbys=kevlar.standby_groups, others_join=kevlar.listen is not None)
        kevlar, reason = msgspec.structs.replace(kevlar, worker_groups=chosen.groups), chosen.reason
    alone = kevlar.worker_groups + len(kevlar.worker_urls) == 1 and kevlar.listen is None
    if "hold_timeout" in left_open and alone:
        kevlar = msgspec.structs.replace(kevlar, hold_timeout=SINGLE_GROUP_HOLD_TIMEOUT_S)
    return kevlar, reason


def _model_config(server_args: ServerArgs) -> Any:
    """SGLang's model configuration; None if there is no model to load."""
    from sglang.srt.arg_groups.model_override_base import model_config_of

    return model_config_of(server_args) if _loads_model_config(server_args) else None


def _parse(argv: list[str]) -> ServerArgs:
    from sglang.srt.server_args import prepare_server_args

    try:
        with flag_errors.short_errors(), flag_errors.accepting_extra_flags() as notes:
            server_args = prepare_server_args(argv)
    except Exception as error:  # usually from the YAML file of --config; argparse itself exits
        raise LaunchRefusedError(f"the flags could not be read: {describe_error(error)}") from error
    for note in notes:
        logger.warning("%s.", note)
    for field in api_keys.SERVER_KEYS:
        setattr(server_args, field, getattr(server_args, field) or api_keys.from_environment(field))
    if "--uvicorn-access-log-exclude-prefixes" not in given_flags.given(argv):
        server_args.uvicorn_access_log_exclude_prefixes = [*PROBES]
    return server_args


def _parsed(argv: list[str], resolved: bool) -> ServerArgs:
    server_args = _parse(argv)
    if resolved:
        _resolve(server_args)
    return server_args


def _check_supported(server_args: ServerArgs, node: NodeArgs | None, resolved: bool = False) -> None:
    """``resolved``: whether the arguments are resolved, so that SGLang's own decisions are checked as well."""
    values, problems = _decided(server_args) if resolved else server_args, []
    if not is_untested():
        new = support_matrix.unknown(type(server_args).__struct_fields__)
        problems += [f"unknown flag {support_matrix.option(name)}: not in the support matrix" for name in new]
    ours = {} if node is None else support_matrix.OF_NODES
    known = _known_fields(server_args)
    problems += support_matrix.refusals(lambda name: ours.get(name, getattr(values, name)), os.environ, known)
    if values.elastic_ep_backend not in (None, "none") and values.attn_dp_size > 1:
        # The ranks would report which of them are alive to SGLang's data parallel controller, which no group has.
        problems.append(
            f"--elastic-ep-backend {values.elastic_ep_backend} with DP attention: a worker group cannot route around "
            "a failed DP rank, and restarts as a whole; remove the flag, or run SGLang's own server behind the router "
            "(sglang_kevlar.launch_router)"
        )
    if problems:
        refusal = DevicesRefusedError if resolved else LaunchRefusedError
        raise refusal("\n  ".join(["not supported:", *problems]) + "\n(--stock runs SGLang's own server)")


def _known_fields(server_args: ServerArgs) -> frozenset[str]:
    """The fields of this release that the support table knows. A later release may drop some and add others."""
    return support_matrix.known_fields().intersection(type(server_args).__struct_fields__)


def _served(server_args: ServerArgs) -> tuple[list[Served], list[Kind]]:
    """The rows of the support table that apply to these flags and their model."""
    default = type(server_args)(model_path=server_args.model_path)
    given, decided = partial(getattr, server_args), partial(getattr, _decided(server_args))
    used = support_matrix.in_use(given, decided, partial(getattr, default), _known_fields(server_args))
    new = support_matrix.unknown(type(server_args).__struct_fields__)
    used += [Served(name) for name in new if getattr(server_args, name) != getattr(default, name)]
    model_config = _model_config(server_args)
    return used, [] if model_config is None else [kind for kind in KINDS if kind.applies(model_config)]


def _decided(server_args: ServerArgs) -> Any:
    """The values in effect, where SGLang's own decisions override the flags."""
    from sglang.srt.arg_groups.overrides import resolving_view

    return resolving_view(server_args)


def _loads_model_config(server_args: ServerArgs) -> bool:
    return server_args.model_path.lower() not in ("none", "dummy")


def _resolve(server_args: ServerArgs) -> None:
    """Do what SGLang's ``Engine._launch_subprocesses`` does before it starts a process, in the same order."""
    from sglang.srt.entrypoints.engine import _set_envs_and_config
    from sglang.srt.parser.template_detection import resolve_auto_parsers
    from sglang.srt.utils import configure_logger

    configure_logger(server_args)
    with _as_refusal(server_args):
        server_args.resolve_once()
        model_config = _model_config(server_args)
        if model_config is not None:
            compute_whole(server_args, model_config.hf_config.architectures or ())
        _keep_media_in_host_memory(server_args)
        _set_envs_and_config(server_args)
        server_args.check_server_args()
        view = _decided(server_args)
        if view.reasoning_parser == "auto" or view.tool_call_parser == "auto":
            resolve_auto_parsers(server_args)


@contextmanager
def _as_refusal(server_args: ServerArgs) -> Iterator[None]:
    """Turn an exception of SGLang's resolution into a LaunchRefusedError that blames the model or the flags."""
    try:
        yield
    except Exception as error:
        if not isinstance(error, (ValueError, AssertionError, OSError, ImportError, RuntimeError)):
            traceback.print_exc()
        if _came_from_model(error):
            model = repr(server_args.model_path)
            model += "" if os.path.exists(server_args.model_path) else ", which is not a local directory"
            raise LaunchRefusedError(f"cannot load the model {model}: {describe_error(error)}") from error
        raise DevicesRefusedError(f"SGLang refuses these flags: {describe_error(error)}") from error


def _keep_media_in_host_memory(server_args: ServerArgs) -> None:
    """A handle to GPU memory serves one attempt on one group. SGLang chooses that transport itself for some models."""
    from sglang.srt.arg_groups.overrides import declare_resolution

    if (transport := _decided(server_args).mm_feature_transport) in ("cuda_ipc", "cuda_vmm"):
        logger.warning("--mm-feature-transport: cpu is used instead of %s, so that requests can fail over.", transport)
        declare_resolution(server_args, "sglang_kevlar", mm_feature_transport="cpu")


_ENCODERS = ("Bert", "Contriever", "XLMRoberta")


def compute_whole(server_args: Any, architectures: Iterable[str]) -> None:
    """Disable the radix cache and chunked prefill for encoders such as BERT, whose embeddings they would corrupt.

    In an encoder, each token depends on all others. SGLang still caches their KV and chunks long prompts, so an
    embedding would depend on earlier requests.
    """
    from sglang.srt.arg_groups.overrides import declare_resolution

    if any(name.startswith(_ENCODERS) for name in architectures):
        declare_resolution(server_args, "sglang_kevlar", disable_radix_cache=True, chunked_prefill_size=-1)


def _came_from_model(error: BaseException) -> bool:
    files = [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
    return any("/transformers/" in f or "hf_transformers" in f or f.endswith("/model_config.py") for f in files)


def describe_error(error: BaseException) -> str:
    text = str(error).strip()
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def _plan(
    paths: Paths,
    launch_id: str,
    kevlar: KevlarArgs,
    server_args: ServerArgs,
    node: NodeArgs | None,
    available: int | None,
    replicas: int,
) -> LaunchPlan:
    """``available``: the number of GPUs; None on a CPU. ``replicas``: SGLang's --dp-size, for error messages."""
    from importlib.metadata import version

    view = _decided(server_args)
    ranks = view.tp_size * view.pp_size
    share = ranks if node is None else ranks_of_a_node(view.tp_size, view.pp_size, node.count)
    first = 0 if node is None else node.rank * share
    devices = assign_devices(
        kevlar.worker_groups,
        share,
        base=view.base_gpu_id,
        step=view.gpu_id_step,
        available=available,
        count_flag=f"--dp-size {replicas}" if replicas > 1 else "",
    )
    one_socket = view.weight_cache_mode != "off" and view.weight_cache_socket is not None
    if one_socket and (ranks > 1 or len({*itertools.chain(*devices)}) > 1):
        raise LaunchRefusedError(
            f"--weight-cache-socket {view.weight_cache_socket}: names one daemon, which holds the weights of one rank "
            "on one device; leave it out, and each rank finds the daemon of its device"
        )
    return LaunchPlan(
        version=PROTOCOL_VERSION,
        upstream=version("sglang"),
        launch_id=launch_id,
        kevlar=kevlar,
        tp_size=view.tp_size,
        pp_size=view.pp_size,
        attn_dp_size=view.attn_dp_size,
        gpu_ids=[[0] * first + ids + [0] * (ranks - first - share) for ids in devices],
        on_device=view.device != "cpu",
        has_unified_memory=bool(devices) and group_count.has_unified_memory(view.device),
        host=server_args.host,
        port=server_args.port,
        server_args_file=paths.server_args,
        model_files=paths.model_files,
    )


def ranks_of_a_node(tp: int, pp: int, nodes: int) -> int:
    """How many ranks each node has. Raises LaunchRefusedError."""
    if not Layout(tp, pp).splits_over(nodes):
        raise LaunchRefusedError(
            f"--nnodes {nodes}: must divide --pp-size ({pp}), or be a multiple of it that splits --tp-size ({tp})"
        )
    return tp * pp // nodes


def assign_devices(
    groups: int, ranks: int, *, base: int, step: int, available: int | None, count_flag: str = ""
) -> list[list[int]]:
    """The GPU of every rank of every group. Within a group, SGLang counts ``base + rank * step``.

    Each group starts after the previous one. If ``available`` is None there are no GPUs, and all numbers are 0. Raises
    LaunchRefusedError.
    """
    if available is None:
        return [[0] * ranks for _ in range(groups)]
    if groups == 0:
        return []
    ids = [[base + (group * ranks + rank) * step for rank in range(ranks)] for group in range(groups)]
    highest = ids[-1][-1]
    count_flag = count_flag or f"--worker-groups {groups}"
    if highest >= available:
        where = "" if (base, step) == (0, 1) else f" up to index {highest} (--base-gpu-id {base}, --gpu-id-step {step})"
        alone = ""
        if groups > 1 and ids[0][-1] < available:
            alone = (
                f"; one group needs {ranks}, and can replace a crashed rank on its device: --worker-groups 1 "
                f"--reform on --spare-ranks 1"
            )
        raise LaunchRefusedError(
            f"{count_flag} with {ranks} rank(s) each (tp-size x pp-size) needs {groups * ranks} "
            f"GPU(s){where}, but torch sees {available}{alone}"
        )
    return ids
