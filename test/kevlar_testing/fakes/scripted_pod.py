"""A server that writes carried records: the real tokenizer manager and SGLang's endpoints under uvicorn, in a thread.

Its one worker group is simulated. Output token ``i`` of any request has the id ``100 + i`` and the text `word` ``i``.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import uvicorn

from kevlar_testing.fakes.frontend_fakes import AbortReq, FakeChannel, str_batch
from kevlar_testing.fakes.lifecycles import begin
from kevlar_testing.fakes.tokenizer_manager import manager_of
from kevlar_testing.fakes.upstream_app import serving
from kevlar_testing.waiting import eventually
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.http_common.client_connection import ClientConnections
from sglang_kevlar.server import fast_path_hooks
from sglang_kevlar.server.middleware import add_outermost
from sglang_kevlar.streams.carried.server_plugin import CarriedRecordsPlugin
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.worker.messages import ResumedGenerateReqInput

KEY = b"k" * 40


class ScriptedPod:
    def __init__(self, manager: Any) -> None:
        self.manager = manager
        self.url = ""
        #: the requests that the group has got
        self.requests: list[Any] = []
        self.word: Callable[[int], str] = lambda index: f" w{index}"
        #: called before each step, with the index of the first running request's next token
        self.before_step: Callable[[int], None] = lambda _: None
        self.step_s = 0.002
        #: how many steps reach the frontend together, as when it lags behind
        self.steps_at_once = 1
        #: by wire id: the request, and how many output tokens it has
        self._running: dict[str, tuple[Any, int]] = {}
        self._replayed_text: dict[str, str] = {}

    # ---- the world of a `FakeChannel`

    def opened(self, channel: FakeChannel) -> None:
        self.channel = channel

    async def connected(self, channel: FakeChannel) -> bool:
        return True

    def sent(self, channel: FakeChannel, message: Any) -> None:
        if isinstance(message, AbortReq):
            if self._running.pop(message.rid, None):
                self.channel.put(message)
        elif hasattr(message, "input_ids"):
            self.requests.append(message)
            count = len(message.resume.output_ids) if isinstance(message, ResumedGenerateReqInput) else 0
            self._running[message.rid] = message, count
            self._replayed_text[message.rid] = "".join(map(self.word, range(count)))

    async def serve(self, server: uvicorn.Server) -> None:
        manager = self.manager
        manager.event_loop = asyncio.get_running_loop()  # or the manager would start to search for groups
        manager.groups.open = lambda ready: FakeChannel(self, ready.lifecycle, Place("0"))
        manager.prepare_group = self._prepare_group
        tasks = [asyncio.create_task(each) for each in (manager.failover.run(), self._generate())]
        manager.failover.on_event(GroupReady(begin(manager.groups.known(0)), InitInfo(max_total_num_tokens=10**7)))
        await server.serve()
        for task in tasks:
            task.cancel()

    async def _prepare_group(self, channel: Any) -> None:
        channel.lifecycle.weights = self.manager.failover.journal.weights

    async def _generate(self) -> None:
        while True:
            await asyncio.sleep(self.step_s if self._running else 0.005)
            for _ in range(self.steps_at_once):
                if self._running:
                    self.before_step(next(iter(self._running.values()))[1])
                    self.channel.put(self._step())

    def _step(self) -> Any:
        rows, counts, has_stats = [], [], []
        for rid, (request, count) in list(self._running.items()):
            limit, replayed = request.sampling_params.max_new_tokens, self._replayed_text.pop(rid, None)
            has_ended = count + 1 >= limit
            self._running[rid] = request, count + 1
            if has_ended:
                del self._running[rid]
            reason = {"type": "length", "length": limit} if has_ended else None
            rows.append(
                (rid, [100 + count], (replayed or "") + self.word(count), reason) if limit else (rid, [], "", reason)
            )
            counts.append(min(limit, count + 1))
            has_stats.append(has_ended or replayed is not None)
        batch = str_batch(*rows)
        batch.completion_tokens = counts
        if "request_stats" in batch.__struct_fields__:
            batch.request_stats = [
                stats if has else None for stats, has in zip(batch.request_stats, has_stats, strict=True)
            ]
        return batch


@contextlib.contextmanager
def scripted_pod(model: Path, run_dir: Path, **flags: Any) -> Iterator[ScriptedPod]:
    from sglang.srt.parser.template_manager import TemplateManager

    pod = ScriptedPod(manager_of(model, run_dir, served_model_name="m", **flags))
    templates = TemplateManager()
    templates.initialize_templates(pod.manager, str(model), None, None)
    plugin = CarriedRecordsPlugin(KEY, adapter_identity=str)
    plugin.attach(pod.manager)
    with serving(pod.manager, ResumableStreams(60, 1 << 20), plugin, templates=templates) as app:
        build = app.build_middleware_stack
        add_outermost(app, ClientConnections, 0)
        fast_path_hooks.install()
        # SGLang's lifespan would need the whole server.
        server = uvicorn.Server(uvicorn.Config(app, port=0, log_level="error", lifespan="off", http="httptools"))
        thread = threading.Thread(target=lambda: asyncio.run(pod.serve(server)))
        thread.start()
        try:
            eventually(lambda: server.started and pod.manager.failover.groups.router.any_serves())
            pod.url = f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
            yield pod
        finally:
            server.should_exit = True
            thread.join(30)
            app.build_middleware_stack = build
            pod.manager.long_prompts.threads.close()
