"""``--dry-run``: prepares a launch without starting it, to show what it would get.

The dry run fails where the launch would certainly be refused, with the launch's message and exit status. Where the
answer depends on something that is not here, such as GPUs or a frontend, it says so and succeeds. It binds no port, so
it can run beside the server that the launch is to replace.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

import msgspec

from sglang_kevlar.config import cli, drop_in, flag_errors, given_flags, gpu_driver, group_count, removed_flags
from sglang_kevlar.config.checks import DevicesRefusedError, LaunchRefusedError
from sglang_kevlar.config.plan import EXIT_CONFIG, JoinArgs, KevlarArgs, LaunchPlan, Paths
from sglang_kevlar.config.start_summary import summary
from sglang_kevlar.core.causes import with_causes
from sglang_kevlar.core.recovery import OFF, RESET, Obstacle, choose_recovery
from sglang_kevlar.features import is_installed, preflight, preparation
from sglang_kevlar.runtime.launcher import engine_environment, listeners, main, prepare, upstream_check
from sglang_kevlar.runtime.launcher.plugins import FrontendLaunch, PreparationPlugin, ResolvedLaunch

#: Most servers have so many, and a dry run elsewhere says what they would hold.
_USUAL_GPUS = 8
_LAUNCH_ID = "0" * 8
#: How the hub's client and its HTTP libraries say that no reply has come. Their modules differ between releases.
_HUB_UNREACHABLE = ("LocalEntryNotFoundError", "OfflineModeIsEnabled", "ConnectError", "ConnectTimeout", "ReadTimeout")


def of_server(flags: Sequence[str]) -> int:
    """The dry run of ``launch_server``. Returns the exit status, or exits with 2 for an invalid flag."""
    argv = removed_flags.translated(given_flags.with_canonical_names(flags))
    if "--stock" in given_flags.given(argv):  # `cli.split_args` would start that server
        flag_errors.exit_on_mistake(cli.separate(argv, cli.own_options() | {"--stock": 0})[1])
        _say(["This command starts SGLang's own server, without failover. A dry run cannot tell if it would start"])
        return 0
    return _report(partial(outlook, argv), argv)


def of_worker_group(flags: Sequence[str]) -> int:
    """The dry run of ``launch_worker_group``. It asks the frontends once for their flags, and does not join."""
    from sglang_kevlar.cluster import join, query

    try:
        group = join.configure(flags, waits=False)
    except query.NoReplyError as silence:
        _say([f"These flags are valid. A dry run cannot tell more, because no frontend has sent its own ({silence})"])
        return 0
    if group is None:
        return EXIT_CONFIG

    def describe() -> list[str]:
        preflight.check_run_dir(group.kevlar)
        plan, launch = _prepare(group.kevlar, group.upstream_argv, group.join_args(_LAUNCH_ID), left_open=[])
        starts = f"This command starts a worker group of {plan.layout.ranks} rank(s), with the frontend's flags"
        unknown = "A dry run cannot tell whether the frontend accepts this host's model files and packages"
        return [starts, *_recoveries(plan, launch), unknown]

    return _report(describe, group.upstream_argv)


def _report(describe: Callable[[], list[str]], argv: Sequence[str]) -> int:
    """Print the sentences of ``describe``, or its refusal. Returns the exit status."""
    with _launch_environment():
        try:
            _say(describe())
        except LaunchRefusedError as refusal:
            if not (unknown := _why_uncertain(refusal, argv)):
                drop_in.report_refusal(str(refusal))
                return EXIT_CONFIG
            _say([f"A dry run cannot tell whether this command would start, because {unknown}. Here: {refusal}"])
            return 0
    if not _is_frontend_only(argv) and _lacks_gpus(argv):
        _say(["This host has no GPU, so a dry run cannot tell what the command gets on GPUs. Repeat it on their host"])
    return 0


@contextlib.contextmanager
def _launch_environment() -> Iterator[None]:
    with tempfile.TemporaryDirectory() as run_dir:
        main.set_environment(Paths(run_dir))
        os.environ["CUDA_COREDUMP_FILE"] = f"{run_dir}/core"  # or SGLang would create a folder in --crash-dump-folder
        yield


def _say(sentences: Sequence[str]) -> None:
    """To standard error, because the standard output of ``serve --dry-run`` is a command."""
    for sentence in sentences:
        print(f"{sentence.removesuffix('.')}.", file=sys.stderr)


def _why_uncertain(refusal: LaunchRefusedError, argv: Sequence[str]) -> str:
    """Why the refusal may not hold for the launch; empty if it is certain."""
    if any(type(error).__name__ in _HUB_UNREACHABLE for error in with_causes(refusal)):
        return "the model hub cannot be reached"
    return "this host has no GPU" if isinstance(refusal, DevicesRefusedError) and _lacks_gpus(argv) else ""


def _lacks_gpus(argv: Sequence[str]) -> bool:
    """Whether SGLang has resolved the flags for a CPU although the command may be meant for GPUs."""
    import torch

    is_for_cpu = given_flags.value(argv, "--device") == "cpu"
    return not (is_for_cpu or torch.accelerator.is_available() or gpu_driver.lists_gpu())


def _is_frontend_only(argv: Sequence[str]) -> bool:
    return given_flags.value(argv, "--worker-groups") == "0"


def outlook(flags: Sequence[str]) -> list[str]:
    """Sentences on replicas, replication, recoveries and lost GPUs. Imports SGLang and reads the model's config.

    Raises LaunchRefusedError, or exits with 2 for an invalid flag.
    """
    try:
        plan, launch = prepared(removed_flags.translated(given_flags.with_canonical_names(flags)))
    except _NeedsOtherHostError:
        return ["These flags are valid. A dry run cannot tell more, because the rest is decided on other hosts"]
    return [_replicas(plan, launch), *_recoveries(plan, launch)]


def _recoveries(plan: LaunchPlan, launch: ResolvedLaunch) -> list[str]:
    replication = f"KV cache replication is {_replication(plan, launch)}"
    return [replication, *_restart(plan, launch), *_losses(plan), _exception(plan)]


class _NeedsOtherHostError(Exception):
    """The launch would now wait for another host: a frontend for its first worker, or a node for the first one."""


class _Witness(PreparationPlugin):
    launch: ResolvedLaunch

    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        self.launch = launch
        return plan


class _NoWaiting(PreparationPlugin):
    def decisions_of_replicas(self, launch: FrontendLaunch) -> Mapping[str, object]:
        raise _NeedsOtherHostError


def prepared(argv: list[str]) -> tuple[LaunchPlan, ResolvedLaunch]:
    """Raises LaunchRefusedError, or exits with 2 for an invalid flag."""
    node = join = None
    frontend_argv = argv
    if is_installed("cluster"):
        from sglang_kevlar.cluster.multinode import launch

        node, argv = launch.split(argv)
        if node is not None:
            commands = dict(launch.launches(node, argv))  # also checks the flags
            frontend_argv = commands.get("frontend", [])[1:]  # without its module
    kevlar, theirs = cli.split_args(argv, given_flags.in_file(argv))
    is_later_node = node is not None and node.rank > 0
    gets_model_from_others = kevlar.only_routes or (is_later_node and not given_flags.value(theirs, "--model-path"))
    flag_errors.exit_on_mistake(theirs, needs_model=not gets_model_from_others)
    if not is_later_node:
        preflight.check_frontend(*cli.split_args(frontend_argv, given_flags.in_file(frontend_argv)))
        preflight.check_run_dir(kevlar)
    if kevlar.only_routes:
        _check_without_workers(kevlar, theirs)
    if gets_model_from_others:
        raise _NeedsOtherHostError
    left_open = cli.left_open(given_flags.with_file(argv))
    if node is not None:
        join = JoinArgs(frontends=[node.head], name="dry-run", host="dry-run", node=node)
        kevlar = msgspec.structs.replace(kevlar, worker_groups=1)
        theirs = [*theirs, *node.flags()]
        left_open = [name for name in left_open if name == "hold_timeout"]
    return _prepare(kevlar, theirs, join, left_open)


def check_router(flags: Sequence[str]) -> None:
    """For a router in token mode. Raises LaunchRefusedError, or exits with 2 for an invalid flag."""
    with _launch_environment(), contextlib.suppress(_NeedsOtherHostError):
        prepared(removed_flags.translated(given_flags.with_canonical_names(flags)))


def _check_without_workers(kevlar: KevlarArgs, theirs: list[str]) -> None:
    """A router's preparation would wait for its first worker."""
    listeners.require_port_for_registration(kevlar, listeners.known_listeners(kevlar, theirs))
    engine_environment.prepare(theirs, needs_model=False)
    server_args = prepare.check_without_model(kevlar, theirs)
    if is_installed("router"):
        from sglang_kevlar.router.token_mode.startup.preparation import check_can_wait, set_up_access

        set_up_access(kevlar, theirs)
        if kevlar.waits_for_servers:
            check_can_wait(server_args.enable_http2)


def _prepare(
    kevlar: KevlarArgs, theirs: list[str], join: JoinArgs | None, left_open: list[str]
) -> tuple[LaunchPlan, ResolvedLaunch]:
    engine_environment.prepare(theirs)
    upstream_check.load()
    logging.disable(logging.WARNING)
    environment = dict(os.environ)
    witness = _Witness()
    plugins = [_NoWaiting(), *preparation.plugins(kevlar), witness]
    with tempfile.TemporaryDirectory() as run_dir:
        paths, has_http = Paths(run_dir), join is None
        plan = prepare.prepare(paths, _LAUNCH_ID, kevlar, theirs, has_http, join, left_open, plugins=plugins)
    os.environ.clear()  # SGLang has set variables for the configured layout
    os.environ.update(environment)
    return plan, witness.launch


def _replicas(plan: LaunchPlan, launch: ResolvedLaunch) -> str:
    devices = group_count.HostCapacity(launch.view.device).devices
    text = summary(plan.kevlar, plan.gpu_ids, devices, launch.why_no_more_groups, makes_next=plan.makes_next)
    if plan.node is not None or devices == _USUAL_GPUS:
        return f"This command starts {text}"
    fitting = group_count.groups_that_fit(group_count.GroupNeeds(ranks=plan.layout.ranks), _USUAL_GPUS)
    return f"This command starts {text}. A host with {_USUAL_GPUS} GPUs has capacity for {fitting} of these groups"


def _replication(plan: LaunchPlan, launch: ResolvedLaunch) -> str:
    if not is_installed("kv"):
        return "off: the package sglang_kevlar.kv is not installed"
    from sglang_kevlar.kv.dry_run import replication_outlook

    return replication_outlook(plan, launch)


def _exception(plan: LaunchPlan) -> str:
    is_disabled = not {RESET, "self-check"}.isdisjoint(plan.kevlar.disable_features)
    why_no_reset = plan.why_no_reset or ("--disable-features" if is_disabled else "")
    reset = Obstacle("unsupported", why_no_reset) if why_no_reset else None
    recovery = choose_recovery({"standby": None if plan.makes_next else OFF, "reset": reset})
    if recovery.method == "standby":
        return "After an exception or a crash, the warm standby takes over"
    if recovery.method == "reset":
        return "After an exception or a detokenizer's failure, the ranks reset without a restart, and load no weights"
    return f"After an exception or a crash, the worker group restarts ({recovery.explanation})"


def _restart(plan: LaunchPlan, launch: ResolvedLaunch) -> list[str]:
    if not is_installed("weights") or launch.server_args.model_path.lower() in ("none", "dummy"):
        return []
    from sglang_kevlar.weights.dry_run import restart_outlook

    return [restart_outlook(plan, launch)]


def _losses(plan: LaunchPlan) -> list[str]:
    if not is_installed("devices"):
        return []
    if plan.devices is None:
        return ["This server uses no GPU, so GPU failover does not apply"]
    if plan.kevlar.device_failover == "off":
        return ["If a GPU fails permanently, its worker group is down until the repair (--device-failover off)"]
    if plan.layout.ranks == 1 and not plan.kevlar.spare_gpus:
        return ["If a GPU fails permanently, its worker group is down until the repair, unless you set --spare-gpus"]
    from sglang_kevlar.devices import dry_run
    from sglang_kevlar.devices.layout_check import LayoutCheck

    return list(dry_run.outlook(plan, dict(LayoutCheck(plan).refusals(_device_bytes(plan)))))


def _device_bytes(plan: LaunchPlan) -> int:
    import torch

    if plan.devices is not None and plan.on_device:
        with contextlib.suppress(RuntimeError):
            module = torch.get_device_module(plan.devices.kind)
            return int(module.get_device_properties(plan.devices.indices[0][0]).total_memory)
    return 0
