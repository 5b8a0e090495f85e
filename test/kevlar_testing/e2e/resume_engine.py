"""An SGLang engine in this process, with `KevlarScheduler`, to which tests submit requests to resume."""

from __future__ import annotations

import asyncio
import functools
import multiprocessing
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

from kevlar_testing import warm
from kevlar_testing.ports import free_port
from sglang_cpu import torchvision_shim

torchvision_shim.install()
os.environ.setdefault("OMP_NUM_THREADS", "1")

from sglang.srt.entrypoints.engine import Engine  # noqa: E402
from sglang.srt.managers import scheduler as upstream_scheduler  # noqa: E402
from sglang.srt.managers.detokenizer_manager import run_detokenizer_process  # noqa: E402
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput  # noqa: E402
from sglang.srt.managers.scheduler import run_scheduler_process  # noqa: E402
from sglang.srt.utils.common import TypeBasedDispatcher  # noqa: E402

from sglang_kevlar.core.resume_state import ResumeState  # noqa: E402
from sglang_kevlar.worker.messages import StartedReqOutput, as_resumed, register_wire_types  # noqa: E402


class WithEnvironment:
    """Runs a function in another process with the environment that this process has when it starts the other.

    A fork server's children have the environment of the fork server, which is that of the first engine.
    """

    def __init__(self, function: Callable[..., None], environment: Mapping[str, str] | None = None) -> None:
        self._function = function
        self._environment = environment

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._function, dict(os.environ))

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        os.environ.clear()
        os.environ.update(self._environment or {})
        self._function(*args, **kwargs)


def run_kevlar_scheduler(*args: Any, **kwargs: Any) -> None:
    """Entry of the scheduler process."""
    from sglang.srt.plugins import load_plugins

    from sglang_kevlar.upstream.plugin import verify_applied
    from sglang_kevlar.worker.scheduler import KevlarScheduler

    load_plugins()
    verify_applied()
    upstream_scheduler.Scheduler = KevlarScheduler
    run_scheduler_process(*args, **kwargs)


def run_detokenizer(*args: Any, **kwargs: Any) -> None:
    """Entry of the detokenizer process, with the detokenizer class that worker groups use."""
    from sglang_kevlar.worker.streamed_text import TextDetokenizer

    class Detokenizer(TextDetokenizer):
        def init_request_dispatcher(self) -> None:
            super().init_request_dispatcher()
            # `ResumeEngine.recomputed` needs only the first report of a start.
            self._request_dispatcher += TypeBasedDispatcher([(StartedReqOutput, lambda _: None)])

    register_wire_types()
    run_detokenizer_process(*args, Detokenizer, **kwargs)


@dataclass
class Request:
    """One request in SGLang's terms; ``extra`` are further arguments of ``Engine.async_generate``."""

    prompt: list[int]
    params: dict[str, Any]
    extra: dict[str, Any] = field(default_factory=dict)


class ResumeEngine(Engine):
    """An engine that resumes requests at any token: see :meth:`run`."""

    run_scheduler_process_func = WithEnvironment(run_kevlar_scheduler)
    run_detokenizer_process_func = WithEnvironment(run_detokenizer)

    def __init__(self, **kwargs: Any) -> None:
        os.environ.setdefault("SGLANG_KEVLAR", "1")
        from sglang_kevlar.features.messages import wire_types

        register_wire_types(*wire_types())
        # Upstream's choice could be a port that a warm standby of another test is about to bind.
        kwargs.setdefault("nccl_port", free_port())
        warm.fork_server()
        fork_server = functools.partial(multiprocessing.set_start_method, "forkserver", force=True)
        # Upstream asks for "spawn", with which each process of each engine imports SGLang anew.
        with mock.patch("multiprocessing.set_start_method", lambda *_, **__: fork_server()):
            super().__init__(**kwargs)
        self._resumes: dict[str, ResumeState] = {}
        self._count = 0
        #: tokens prefilled again for each resume, in the order in which the scheduler began them
        self.recomputed: list[int] = []
        self._dispatch = self.tokenizer_manager._dispatch_to_scheduler
        self.tokenizer_manager._dispatch_to_scheduler = self._dispatch_resumed
        self.tokenizer_manager._result_dispatcher += TypeBasedDispatcher([(StartedReqOutput, self._on_started)])

    def _on_started(self, report: StartedReqOutput) -> None:
        if report.recomputed_tokens:  # 0 is a request that was not resumed
            self.recomputed.append(report.recomputed_tokens)

    def shutdown(self) -> None:
        """Shut down only this engine's processes.

        SGLang's own shutdown would kill all descendants of this process, such as the fork server.
        """
        for process in multiprocessing.active_children():
            process.kill()
            process.join()
        with mock.patch("sglang.srt.entrypoints.engine.kill_process_tree"):
            super().shutdown()

    def _dispatch_resumed(self, message: Any, *more: Any, **options: Any) -> Any:
        if isinstance(message, TokenizedGenerateReqInput) and message.rid in self._resumes:
            message = as_resumed(message, self._resumes.pop(message.rid))
        return self._dispatch(message, *more, **options)

    def run(self, requests: list[Request], resumes: list[ResumeState | None] | None = None) -> list[dict[str, Any]]:
        """Run the requests concurrently, each from the start or from its ``resumes`` entry. Returns their last chunks.

        Chunks are cumulative. The chunk of a resumed request holds only its new ids and log-probs, but its full text.
        An error is returned as ``{"error": message}``.
        """
        return self.loop.run_until_complete(self._run(requests, resumes or [None] * len(requests)))

    def forget(self) -> None:
        """Empty the prefix cache and the cache of compiled grammars. Refused by upstream until the engine is idle."""
        for _ in range(100):
            if self.flush_cache().success:
                return
            time.sleep(0.05)
        raise TimeoutError("the engine does not become idle")

    async def _run(self, requests: list[Request], resumes: list[ResumeState | None]) -> list[dict[str, Any]]:
        return list(await asyncio.gather(*map(self._one, requests, resumes)))

    async def _one(self, request: Request, resume: ResumeState | None) -> dict[str, Any]:
        self._count += 1
        rid = f"t{self._count}~0"
        if resume is not None:
            self._resumes[rid] = resume
        arguments = request.extra | {"input_ids": request.prompt, "sampling_params": dict(request.params), "rid": rid}
        answer: dict[str, Any] = {}
        try:
            # Streamed, like all requests from frontend to group: upstream then holds back possible stop strings.
            async for chunk in await self.async_generate(**arguments, stream=True):
                answer = chunk
        except Exception as error:
            return {"error": str(error)}
        reason = answer["meta_info"]["finish_reason"]
        return {"error": reason["message"]} if reason["type"] == "abort" else answer
