"""Runs SGLang's launch sequence in the frontend, with the worker groups in place of child processes."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar
from unittest.mock import patch

import msgspec
import torch
import zmq
from sglang.srt.entrypoints.engine import SchedulerInitResult, init_tokenizer_manager
from sglang.srt.server_args import PortArgs, ServerArgs

from sglang_kevlar.config.plan import LaunchPlan, Paths, instance_id
from sglang_kevlar.core.group_messages import GroupReportMessage
from sglang_kevlar.runtime.bootstrap import port_args
from sglang_kevlar.server.plugin import ServerPlugin, StartupWatch
from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager
from sglang_kevlar.upstream.adapter import frontend_api

logger = logging.getLogger(__name__)

#: how long to wait for one kind of worker group before checking the others
POLL_INTERVAL_S = 0.05


def wait_for_first_group(paths: Paths, watches: Sequence[StartupWatch]) -> Mapping[str, Any]:
    """The ``init_info`` of the first worker group that is ready: one of this host, or one that ``watches`` find.

    SGLang's launch sequence needs it before there is an event loop. There is no timeout: if no group can start, the
    launcher notices and ends this process too. Closes the watches.
    """
    context = zmq.Context()
    try:
        socket = context.socket(zmq.ROUTER)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(paths.control.removeprefix("ipc://"))
        socket.bind(paths.control)
        while True:
            timeout_s = POLL_INTERVAL_S
            if socket.poll(0 if watches else None):
                if (init_info := _init_info_of(socket.recv_multipart()[-1])) is not None:
                    return init_info
                timeout_s = 0.0
            for watch in watches:
                if (init_info := watch.poll(timeout_s)) is not None:
                    return init_info
                timeout_s = 0.0
    finally:
        for watch in reversed(watches):
            watch.close()
        context.destroy(linger=0)


def _init_info_of(frame: bytes) -> Mapping[str, Any] | None:
    """Read the report of a group of this host. Returns None unless the group is ready."""
    try:
        report = msgspec.msgpack.decode(frame, type=GroupReportMessage)
    except msgspec.DecodeError as error:
        logger.warning("ignored a malformed group report: %s", error)
        return None
    return report.init_info if report.phase == "ready" else None


class GroupsEngine(frontend_api.Engine):
    """An Engine that starts no processes. Supervisors start schedulers, detokenizers and daemons."""

    plan: ClassVar[LaunchPlan]
    paths: ClassVar[Paths]
    plugins: ClassVar[Sequence[ServerPlugin]] = ()

    @classmethod
    def launch(
        cls, server_args: ServerArgs, plan: LaunchPlan, paths: Paths, plugins: Sequence[ServerPlugin]
    ) -> tuple[Any, ...]:
        """Returns ``(tokenizer manager, template manager, port args, scheduler init result, watchdog)``."""
        cls.plan, cls.paths, cls.plugins = plan, paths, plugins
        return cls._launch_subprocesses(server_args)[:5]

    @classmethod
    def _launch_subprocesses(cls, server_args: ServerArgs, **_: Any) -> tuple[Any, ...]:
        for plugin in cls.plugins:
            plugin.before_launch(server_args)
        manager_class = functools.partial(KevlarTokenizerManager, plan=cls.plan, paths=cls.paths, plugins=cls.plugins)
        # `runtime.launcher.prepare` has run this check. It rewrites --lora-paths, and would now reject the result.
        with patch.object(ServerArgs, "check_server_args", lambda self: None):
            return super()._launch_subprocesses(
                server_args,
                init_tokenizer_manager_func=functools.partial(
                    init_tokenizer_manager, TokenizerManagerClass=manager_class
                ),
                run_scheduler_process_func=_never,
                run_detokenizer_process_func=_never,
                # Only the offline Engine binds one of these sockets, for rpc.
                port_args=port_args(f"ipc://{cls.paths.run_dir}/{{}}".format, 0, instance_id(cls.plan.launch_id, 0, 0)),
            )

    @classmethod
    def _launch_scheduler_processes(
        cls, server_args: ServerArgs, port_args: PortArgs, run_scheduler_process_func: Callable[..., None], **_: Any
    ) -> tuple[SchedulerInitResult, list[Any]]:
        infos: list[dict[str, Any]] = []

        def wait_for_ready() -> None:
            if cls.plan.init_info is not None:
                infos.append(dict(cls.plan.init_info))
                return
            watches = [watch for plugin in cls.plugins if (watch := plugin.startup_watch(server_args)) is not None]
            infos.append(dict(wait_for_first_group(cls.paths, watches)))
            infos[-1].pop("kv_identity", None)  # /server_info would show it

        return SchedulerInitResult(scheduler_infos=infos, wait_for_ready=wait_for_ready), []

    @classmethod
    def _launch_detokenizer_subprocesses(
        cls, server_args: ServerArgs, port_args: PortArgs, run_detokenizer_process_func: Callable[..., None]
    ) -> tuple[list[Any], list[str]]:
        # SGLang's watchdog stops the server when a process in this list exits. With an empty list it watches nothing.
        return [], []

    @classmethod
    def _launch_weight_cache_daemons(cls, server_args: ServerArgs) -> list[Any]:
        return []

    def serialize_tensors_per_rank(self, tensors: Any, load_format: str | None) -> list[bytes]:
        """Send CPU tensors by value.

        SGLang sends handles, which only one process can open, and only a child of ours.
        """
        named = tensors.items() if isinstance(tensors, dict) else tensors
        if load_format == "flattened_bucket" or not all(_is_on_cpu(tensor) for _, tensor in named):
            return list(super().serialize_tensors_per_rank(tensors, load_format))
        plan = type(self).plan
        readers = frontend_api.tensor_readers(plan.tp_size, plan.pp_size)
        return [pickle.dumps(tensors, pickle.HIGHEST_PROTOCOL)] * readers


def _is_on_cpu(tensor: Any) -> bool:
    return isinstance(tensor, torch.Tensor) and tensor.device.type == "cpu"


def _never(*_: Any) -> None:
    raise AssertionError("the frontend starts no scheduler and no detokenizer")
