"""Runs upstream's launch sequence in the frontend, with the worker groups in place of child processes."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import pickle
from collections.abc import Callable, Iterator, Mapping
from typing import Any, ClassVar

import msgspec
import torch
import zmq
from sglang.srt.entrypoints.engine import SchedulerInitResult, init_tokenizer_manager
from sglang.srt.server_args import PortArgs, ServerArgs

from sglang_kevlar.cluster.protocol import StateMessage
from sglang_kevlar.cluster.sessions.link import Event, Joined
from sglang_kevlar.cluster.source import RETRY, listener_of
from sglang_kevlar.config.plan import LaunchPlan, Paths, instance_id
from sglang_kevlar.core.group_messages import GroupReportMessage
from sglang_kevlar.router.external.probe import FirstWorkerProbe, init_info
from sglang_kevlar.runtime.bootstrap import port_args
from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager
from sglang_kevlar.upstream.adapter import frontend_api

logger = logging.getLogger(__name__)

#: Seconds to wait for a message from one kind of group before looking for one from another.
POLL = 0.05


class FirstGroup:
    """Looks for a group that is ready, and logs what groups of other hosts do meanwhile. Ours say so themselves."""

    def __init__(self) -> None:
        self.init_info: dict[str, Any] | None = None
        self._decoder = msgspec.msgpack.Decoder(GroupReportMessage)
        self._names: dict[str, str] = {}
        self._said: dict[str, tuple[int, str]] = {}

    def on_report(self, frame: bytes) -> None:
        """A group of this host has sent a report."""
        try:
            report = self._decoder.decode(frame)
        except msgspec.DecodeError as error:
            logger.warning("ignored a malformed group report: %s", error)
            return
        if report.phase == "ready" and report.init_info is not None:
            self.init_info = report.init_info

    def on_session(self, event: Event) -> None:
        """A group of another host has joined, or has changed."""
        if isinstance(event, Joined):
            self._names[event.session] = event.identity.name
        if isinstance(event, Joined | StateMessage):
            state = event.state
            self._on_phase(self._names[event.session], state.epoch, state.phase, state.cause, state.init_info)

    def _on_phase(self, group: str, epoch: int, phase: str, cause: str, init_info: dict[str, Any] | None) -> None:
        if self._said.get(group) != (epoch, phase):
            self._said[group] = (epoch, phase)
            why = f": {cause}" if cause and phase == "down" else ""
            logger.info("worker group %s (epoch %d): %s%s", group, epoch, phase, why)
        if phase == "ready" and init_info is not None:
            self.init_info = init_info


def wait_for_first_group(plan: LaunchPlan, paths: Paths, key: str | None) -> Mapping[str, Any]:
    """The ``init_info`` of the first group that reports that it is ready. ``key``: the one of --api-key.

    Upstream's launch sequence needs it before there is an event loop. This waits without a limit: when no group can
    start, the launcher notices, and ends this process, too. Sessions with other hosts end when this returns. Their
    groups then connect again, to `cluster.source`.
    """
    if plan.init_info is not None:
        return plan.init_info
    first, kevlar = FirstGroup(), plan.kevlar
    plain = FirstWorkerProbe(kevlar.worker_urls, kevlar.worker_api_key or key) if kevlar.worker_urls else None
    context = zmq.Context()
    listener = None if plan.kevlar.listen is None else listener_of(plan, first.on_session)
    try:
        socket = context.socket(zmq.ROUTER)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(paths.control.removeprefix("ipc://"))
        socket.bind(paths.control)
        while first.init_info is None:
            if socket.poll(0 if listener is not None else None if plain is None else int(POLL * 1000)):
                first.on_report(socket.recv_multipart()[-1])
            elif listener is not None:
                listener.poll(POLL)
            if plain is not None and (info := plain.first()) is not None:
                return init_info(info)
        return first.init_info
    finally:
        if plain is not None:
            plain.stop()
        if listener is not None:
            listener.close("the frontend is about to serve", RETRY)
        context.destroy(linger=0)


class GroupsEngine(frontend_api.Engine):
    """An Engine that starts no processes. The supervisors of the groups start schedulers and detokenizers."""

    plan: ClassVar[LaunchPlan]
    paths: ClassVar[Paths]

    @classmethod
    def launch(cls, server_args: ServerArgs, plan: LaunchPlan, paths: Paths) -> tuple[Any, ...]:
        """Returns ``(tokenizer manager, template manager, port args, scheduler init result, watchdog)``."""
        cls.plan, cls.paths = plan, paths
        return cls._launch_subprocesses(server_args)[:5]

    @classmethod
    def _launch_subprocesses(cls, server_args: ServerArgs, **_: Any) -> tuple[Any, ...]:
        manager_class = functools.partial(KevlarTokenizerManager, plan=cls.plan, paths=cls.paths)
        with _already_checked():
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
            infos.append(dict(wait_for_first_group(cls.plan, cls.paths, server_args.api_key)))

        return SchedulerInitResult(scheduler_infos=infos, wait_for_ready=wait_for_ready), []

    @classmethod
    def _launch_detokenizer_subprocesses(
        cls, server_args: ServerArgs, port_args: PortArgs, run_detokenizer_process_func: Callable[..., None]
    ) -> tuple[list[Any], list[str]]:
        # Upstream's watchdog ends the server when a process in this list ends. The list is empty, so it watches
        # nothing.
        return [], []

    def serialize_tensors_per_rank(self, tensors: Any, load_format: str | None) -> list[bytes]:
        """Send CPU tensors by value.

        Upstream sends handles, which only one process can open, and only a child of ours.
        """
        named = tensors.items() if isinstance(tensors, dict) else tensors
        if load_format == "flattened_bucket" or not all(_is_on_cpu(tensor) for _, tensor in named):
            return list(super().serialize_tensors_per_rank(tensors, load_format))
        plan = type(self).plan
        readers = frontend_api.tensor_readers(plan.tp_size, plan.pp_size)
        return [pickle.dumps(tensors, pickle.HIGHEST_PROTOCOL)] * readers


def _is_on_cpu(tensor: Any) -> bool:
    return isinstance(tensor, torch.Tensor) and tensor.device.type == "cpu"


@contextlib.contextmanager
def _already_checked() -> Iterator[None]:
    """Skip upstream's check of the arguments, because `runtime.launcher.prepare` has made it.

    The first check rewrites --lora-paths, and a second one would refuse the result.
    """
    check = ServerArgs.check_server_args
    ServerArgs.check_server_args = lambda self: None
    try:
        yield
    finally:
        ServerArgs.check_server_args = check


def _never(*_: Any) -> None:
    raise AssertionError("the frontend starts no scheduler and no detokenizer")
