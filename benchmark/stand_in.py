#!/usr/bin/env python3
"""A server whose worker groups compute nothing, so that only its frontends use the processor.

    python benchmark/stand_in.py [--stock] --model-path DIR [flags of launch_server]

The launcher and the frontends are the real ones. In place of each supervisor with its ranks runs `Group`, which makes a
token for every request at a steady pace. With ``--stock`` the same stands behind SGLang's own server.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import sys
import time
from array import array
from pathlib import Path
from types import SimpleNamespace
from typing import Any

#: seconds between two tokens of a request
PACE = float(os.environ.get("STAND_IN_PACE", "0.02"))
#: what a scheduler says when it is ready
READY = {"status": "ready", "max_total_num_tokens": 1 << 24, "startup_time": {}}
READY |= {"max_req_input_len": 100_000, "max_req_len": 100_006}


def text_of(position: int) -> str:
    return f" w{position}"


class Engine:
    """Makes tokens for all requests that have come: the n-th token of an answer is always the same."""

    def __init__(self, requests: Any, send: Any) -> None:
        """``requests``: a ZMQ socket. ``send`` is called with each batch of outputs, and with answers."""
        from sglang.srt.managers import io_struct

        from sglang_kevlar.upstream.adapter import outputs_api

        self._io, self._outputs = io_struct, outputs_api
        self._requests, self._send = requests, send
        #: by wire id: the request, how many tokens it has, and how many of them were sent by this group
        self._running: dict[str, list[Any]] = {}
        self._due = time.monotonic()
        unused = ("input_", "output_token", "output_top", "output_hidden", "placeholder", "routed_", "indexer_")
        self._unused = {name: None for name in io_struct.BatchStrOutput.__struct_fields__ if name.startswith(unused)}

    def turn(self, longest: float = 0.1) -> None:
        """Take what has come, for a moment at most, and make the next tokens when it is time."""
        left = self._due - time.monotonic()
        while self._requests.poll(int(1000 * min(longest, max(0, left) if self._running else longest))):
            self._take(self._io.sock_recv(self._requests))
            left = self._due - time.monotonic()
            if left <= 0:
                break
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + PACE
            if self._running:
                self._step()

    def _take(self, message: Any) -> None:
        io = self._io
        if isinstance(message, io.TokenizedGenerateReqInput):
            resume = getattr(message, "resume", None)
            had = 0 if resume is None else len(resume.output_ids)
            self._running[message.rid] = [message, had, resume is not None]
        elif isinstance(message, io.AbortReq):
            for rid in [rid for rid in self._running if message.abort_all or rid.startswith(message.rid)]:
                del self._running[rid]
                self._send(io.AbortReq(rid=rid, finished_reason={"type": "abort", "message": "aborted"}))
        else:
            self._obey(message)

    def _obey(self, message: Any) -> None:
        """Say that a control request was followed, if it wants an answer."""
        kind = type(message).__name__
        answer = getattr(self._io, f"{kind.removesuffix('Input')}Output", None)
        if "LoRA" in kind:
            answer = self._io.LoRAUpdateOutput
        if answer is None:
            return
        fields = {"success": True, "message": "", "num_paused_requests": 0, "internal_state": {}, "loaded_adapters": {}}
        fields["session_id"] = getattr(message, "session_id", None)
        self._send(answer(**{name: value for name, value in fields.items() if name in answer.__struct_fields__}))

    def _step(self) -> None:
        rows = []
        for rid, run in self._running.items():
            request, had, resumed = run
            run[1], run[2] = had + 1, False
            # The text of a request that another group began is sent from its start.
            text = "".join(map(text_of, range(had + 1))) if resumed else text_of(had)
            ended = had + 1 >= (request.sampling_params.max_new_tokens or 1)
            rows.append(
                (rid, [100 + had % 100], text, {"type": "length", "length": had + 1} if ended else None, had + 1)
            )
        count = len(rows)
        # Which of SGLang's tokenizer workers has the request; ours are told by its id.
        workers = [self._running[row[0]][0].http_worker_ipc for row in rows]
        batch = self._io.BatchStrOutput(
            rids=[row[0] for row in rows],
            output_strs=[row[2] for row in rows],
            finished_reasons=[row[3] for row in rows],
            completion_tokens=[row[4] for row in rows],
            reasoning_tokens=[0] * count,
            http_worker_ipcs=workers if any(workers) else None,
            **self._outputs.token_fields([array("q", row[1]) for row in rows]),
            **self._outputs.usage_fields([(len(self._running[row[0]][0].input_ids), 0, 0) for row in rows]),
            **self._unused,
        )
        for row in rows:
            if row[3] is not None:
                del self._running[row[0]]
        self._send(batch)


class Group:
    """Stands for a supervisor with its rank and detokenizer. It ends with its first epoch."""

    def __init__(self, run_dir: str, number: int) -> None:
        import msgspec
        import zmq

        from sglang_kevlar.config.plan import Paths
        from sglang_kevlar.core.group_messages import GroupReportMessage, ProcessRef
        from sglang_kevlar.runtime.processes.linux import identify
        from sglang_kevlar.runtime.supervisor import group_files
        from sglang_kevlar.streams.shared_port.output_demux import ToOwners, further_frontends

        paths = Paths(run_dir)
        plan = plan_of(run_dir)
        self._epoch = group_files.next_epoch(paths, number)
        context = zmq.Context.instance()
        requests, first = context.socket(zmq.PULL), context.socket(zmq.PUSH)
        requests.connect(paths.requests(number, self._epoch))
        first.connect(paths.outputs(number, self._epoch))
        further = further_frontends(plan, paths, number, self._epoch)
        for address in [] if further is None else further.requests:
            requests.connect(address)
        if further is None:
            from sglang.srt.managers.scheduler_components.output_sender import SenderWrapper

            sender: Any = SenderWrapper(first)
        else:
            sender = ToOwners(first, further)
        self._engine = Engine(requests, sender.send_output)
        identity = identify(os.getpid())
        assert identity is not None
        report = GroupReportMessage(
            group=number,
            epoch=self._epoch,
            phase="ready",
            supervisor=ProcessRef("supervisor", *identity),
            members=[],
            init_info=dict(READY),
        )
        self._report = msgspec.msgpack.encode(report)
        self._controls = []
        for frontend in range(plan.frontends):
            control = context.socket(zmq.DEALER)
            control.connect(Paths(run_dir, frontend).control)
            self._controls.append(control)
        self._told = 0.0

    def turn(self) -> None:
        import msgspec

        from sglang_kevlar.core.group_messages import REPORT_INTERVAL_S, KillGroupMessage

        if time.monotonic() > self._told + REPORT_INTERVAL_S:
            self._told = time.monotonic()
            for control in self._controls:
                control.send(self._report)
                if control.poll(0):
                    order = msgspec.msgpack.decode(control.recv(), type=KillGroupMessage)
                    if order.epoch == self._epoch:
                        sys.exit(1)
        self._engine.turn()


def plan_of(run_dir: str) -> Any:
    import msgspec

    from sglang_kevlar.config.plan import LaunchPlan, Paths

    return msgspec.json.decode(Path(Paths(run_dir).plan).read_bytes(), type=LaunchPlan)


def group(run_dir: str, number: int, status_fd: int) -> None:
    from sglang_kevlar.runtime.processes.process import die_with_parent
    from sglang_kevlar.runtime.processes.status import StatusWriter

    die_with_parent()
    from sglang_cpu import torchvision_shim

    torchvision_shim.install()
    from sglang_kevlar.features.messages import wire_types
    from sglang_kevlar.worker.messages import register_wire_types

    register_wire_types(*wire_types())
    mock = Group(run_dir, number)
    StatusWriter(status_fd).send({"status": "ready"})
    while True:
        mock.turn()


def scheduler(server_args: Any, port_args: Any, *rest: Any, **_: Any) -> None:
    """Stands for SGLang's own scheduler process, and for its detokenizer, which sends to several tokenizer workers."""
    import zmq
    from sglang.srt.managers import io_struct
    from sglang.srt.managers import multi_tokenizer_mixin as workers

    context = zmq.Context()
    requests, outputs = context.socket(zmq.PULL), context.socket(zmq.PUSH)
    requests.connect(port_args.scheduler_input_ipc_name)
    outputs.connect(port_args.tokenizer_ipc_name)
    rest[-1].send(dict(READY))
    sockets = workers.SocketMapping()

    def send(output: Any) -> None:
        if ipcs := getattr(output, "http_worker_ipcs", None):
            workers._send_output_to_tokenizer_workers(output, ipcs, sockets)
        else:
            io_struct.sock_send(outputs, output)

    engine = Engine(requests, send)
    while True:
        engine.turn()


def detokenizer(*_: Any, **__: Any) -> None:
    time.sleep(1e6)


def stock(argv: list[str]) -> None:
    from sglang_cpu import torchvision_shim

    torchvision_shim.install()
    from sglang.srt.entrypoints import engine
    from sglang.srt.entrypoints.http_server import launch_server
    from sglang.srt.server_args import prepare_server_args

    # Upstream would start new interpreters, which import everything once more.
    fork = multiprocessing.get_context("fork")
    engine.mp = SimpleNamespace(Pipe=fork.Pipe, Process=fork.Process, set_start_method=lambda *_, **__: None)
    launch_server(
        prepare_server_args(argv), run_scheduler_process_func=scheduler, run_detokenizer_process_func=detokenizer
    )


def serve(argv: list[str]) -> int:
    from sglang_kevlar.config import cli
    from sglang_kevlar.runtime.launcher import main as launcher

    kevlar, upstream = cli.split_args(argv)
    internal = launcher.Internal()

    def make(run_dir: Any) -> launcher.Commands:
        real = launcher.engine_commands(run_dir, kevlar, internal, upstream, left_open=cli.left_open(argv))
        own = [sys.executable, __file__, "--run-dir", run_dir.path, "--group"]

        def command(role: str, number: int) -> list[str]:
            if role == "supervisor":
                return [*own, str(number)]
            return real(role, number)

        return command

    return launcher.launch(kevlar, internal, make)


def main() -> None:
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--group", type=int)
    parser.add_argument("--run-dir")
    parser.add_argument("--status-fd", type=int)
    if "--group" in sys.argv:
        own, _ = parser.parse_known_args()
        group(own.run_dir, own.group, own.status_fd)
    elif "--stock" in sys.argv:
        stock([argument for argument in sys.argv[1:] if argument != "--stock"])
    else:
        sys.exit(serve(sys.argv[1:]))


if __name__ == "__main__":
    main()
elif __name__ == "__mp_main__":  # one of SGLang's tokenizer workers, in an interpreter of its own
    from sglang_cpu import torchvision_shim

    torchvision_shim.install()
