"""The scheduler with the product's KV cache replication, in this process, driven by a script instead of clients."""

from __future__ import annotations

import os
import random
from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from sglang.srt.managers import scheduler as upstream
from sglang.srt.managers.io_struct import BatchTokenIDOutput, TokenizedGenerateReqInput
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.server_args import PortArgs, ServerArgs

from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.kv.common.keys import KeyChain, block_tokens, root_key
from sglang_kevlar.kv.replication.blocks import pack
from sglang_kevlar.kv.replication.connector import ReplicationConnector
from sglang_kevlar.kv.replication.exporter import Exporter
from sglang_kevlar.kv.replication.inheritance import Inheritance
from sglang_kevlar.kv.replication.link_state import ShadowLink, Span
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.pool_rows import PoolRows, Staged
from sglang_kevlar.kv.replication.pools import describe_pool
from sglang_kevlar.kv.replication.promoter import Promoter
from sglang_kevlar.kv.replication.protocol import ShadowCounters
from sglang_kevlar.kv.replication.rank import _stream_of_passes
from sglang_kevlar.runtime.bootstrap import describe
from sglang_kevlar.upstream.adapter import outputs_api
from sglang_kevlar.worker.interfaces import KVConnector
from sglang_kevlar.worker.messages import as_resumed
from sglang_kevlar.worker.scheduler import KevlarScheduler

#: identifies the weights
CONTENT = "weights"
#: The pool holds only some of the requests, so slots are soon reused.
POOL = 300
#: steps between two requests
APART = 3
#: output tokens per request
NEW = 12


def server_args(model: str, max_total_tokens: int = POOL, **changed: Any) -> ServerArgs:
    args = ServerArgs(
        model_path=model,
        device="cuda",
        attention_backend="torch_native",
        sampling_backend="pytorch",
        disable_decode_cuda_graph=True,
        disable_prefill_cuda_graph=True,
        max_total_tokens=max_total_tokens,
        max_running_requests=8,
        chunked_prefill_size=128,
        mem_fraction_static=0.5,
        random_seed=7,
        skip_tokenizer_init=True,
        log_level="warning",
        **changed,
    )
    if hasattr(args, "resolve"):
        args.resolve()
    return args


def requests() -> list[TokenizedGenerateReqInput]:
    random.seed(3)
    made = []
    for number, length in enumerate((33, 90, 130, 40, 60)):
        penalties = dict(frequency_penalty=0.4, presence_penalty=0.2, repetition_penalty=1.1) if number % 3 == 1 else {}
        sampling = SamplingParams(max_new_tokens=NEW, temperature=0, ignore_eos=True, **penalties)
        sampling.normalize(None)
        made.append(
            TokenizedGenerateReqInput(
                rid=f"r{number}",
                input_text="",
                input_ids=array("q", [random.randrange(5, 200) for _ in range(length)]),
                input_embeds=None,
                mm_inputs=None,
                token_type_ids=None,
                sampling_params=sampling,
                return_logprob=False,
                logprob_start_len=-1,
                top_logprobs_num=0,
                token_ids_logprob=None,
                stream=False,
            )
        )
    return made


class Copies:
    """Stands in for the sender and the target group: stores the copied blocks by key.

    The first copy is read immediately, and the others much later, after their slots have been reused.
    """

    min_free_blocks, waiting_tokens = 4, 0

    def __init__(self, block: int) -> None:
        self.link = ShadowLink(1 << 30)
        self.blocks: dict[bytes, bytes] = {}
        self._block = block
        self._waiting: list[tuple[list[bytes], Staged]] = []

    # -- for the exporter

    def free_blocks(self) -> int:
        return 64

    def queue(self, spans: Sequence[Span], rows: Staged) -> None:
        keys = [key for sequence, first, last in spans for key in sequence.chain.keys[first:last]]
        self.link.known.update(keys)
        self._waiting.append((keys, rows))
        if not self.blocks:
            self.arrive()

    def ended(self, request: bytes) -> None: ...

    def _read(self, keys: list[bytes], rows: Staged) -> None:
        parts = rows.read(0, len(keys) * self._block)
        out = np.empty((len(keys), sum(part.shape[0] * part.shape[2] for part in parts) * self._block), np.uint8)
        pack(parts, self._block, out)
        self.blocks |= zip(keys, map(bytes, out), strict=True)

    def arrive(self) -> None:
        while self._waiting:
            self._read(*self._waiting.pop())

    # -- for the promoter

    @contextmanager
    def held(self, keys: Sequence[bytes]) -> Iterator[list[bytes]]:
        yield [key for key in keys if key in self.blocks]

    def read(self, keys: Sequence[bytes]) -> np.ndarray:
        return np.stack([np.frombuffer(self.blocks[key], np.uint8) for key in keys])


class ReadRows(PoolRows):
    """After each write, the scheduler's own stream reads the written rows."""

    def write(self, slots: torch.Tensor, blocks: np.ndarray, skip: int) -> None:
        super().write(slots, blocks, skip)
        torch.index_select(self.buffers[0], 0, slots)


class Shadow:
    """Stands in for `RankShadow`: exports KV, and receives none from other groups."""

    awaited = ()
    inheritance = Inheritance("/nowhere/label", "", is_wanted=False)

    def __init__(self, exporter: Exporter) -> None:
        self.exporter = exporter

    promotions = ()

    def follow_payoff(self) -> None:
        pass

    def with_promotions(self, messages: list[Any]) -> list[Any]:
        return messages

    def promotions_ahead(self) -> list[Any]:
        return []

    def flushed(self) -> None: ...

    def stop(self) -> None: ...


def rows_of(output: Any) -> list[tuple[str, list[int]]]:
    """The new tokens of each request in a message of the scheduler."""
    if not isinstance(output, BatchTokenIDOutput):
        return []
    return [(rid, list(outputs_api.tokens(output, row))) for row, rid in enumerate(output.rids)]


class Line:
    """Stands in for a socket to the frontend or to the detokenizer."""

    socket = None

    def __init__(self, answers: Answers) -> None:
        self._answers = answers

    def send_output(self, *output: Any) -> None:
        self._answers.send_output(*output)


class Answers:
    """Collects the tokens that the scheduler sends on either socket."""

    def __init__(self) -> None:
        self.tokens: dict[str, list[int]] = {}

    def send_output(self, output: Any, *_: Any) -> None:
        for rid, tokens in rows_of(output):
            self.tokens.setdefault(rid, []).extend(tokens)


class LocalReplication(ReplicationConnector):
    """The product's exporter and promoter, with `Copies` between them."""

    def __init__(self) -> None:
        self._incarnation = SimpleNamespace(afresh=False)

    def _give_up_unused_stores(self) -> None:
        """`Copies` stands in for the stores, so there are none."""

    def add_init_info(self, info: dict[str, Any]) -> None: ...

    def start(self, scheduler: Any) -> bool:
        scheduler.rows = ReadRows(
            describe_pool(scheduler.token_to_kv_pool_allocator.get_kvcache()), _stream_of_passes(scheduler, 1)
        )
        block = block_tokens(scheduler.page_size)
        scheduler.copies = Copies(block)
        slots, counters = scheduler.req_to_token_pool.req_to_token, ShadowCounters()
        exporter = Exporter(scheduler.rows, block, slots, scheduler.tree_cache, scheduler.copies, 16, counters)  # type: ignore[arg-type]
        exporter.content = CONTENT
        promoter = Promoter(
            scheduler.copies,  # type: ignore[arg-type]
            scheduler.rows,
            block,
            slots,
            scheduler.tree_cache,
            scheduler.token_to_kv_pool_allocator,
            standby=True,
            counters=counters,
        )
        scheduler.promoted = counters
        self._scheduler, self.shadow, self.exporter, self.promoter = scheduler, Shadow(exporter), exporter, promoter
        return True


class DrivenScheduler(KevlarScheduler):
    """`play` yields the messages that arrive at each step. The scheduler exits when `play` ends."""

    def play(self) -> Iterator[list[Any]]:
        raise NotImplementedError

    def __init__(self, args: ServerArgs, port_args: PortArgs, **options: Any) -> None:
        super().__init__(args, port_args, connectors=self.make_connectors(), **options)

    def make_connectors(self) -> list[KVConnector]:
        self.replication = LocalReplication()
        return [self.replication]

    def new_answers(self) -> Answers:
        return Answers()

    def run_event_loop(self) -> None:
        self._script = self.play()
        torch.cuda.synchronize()  # as if seconds passed before the first request
        # Bypass the product's search for the poison request after an exception.
        super(KevlarScheduler, self).run_event_loop()

    def init_ipc_channels(self, port_args: PortArgs, *args: Any) -> None:
        super().init_ipc_channels(port_args, *args)
        self.answers = self.new_answers()
        names = "send_to_tokenizer", "send_to_detokenizer"
        self.ipc_channels = replace(self.ipc_channels, **{name: Line(self.answers) for name in names})

    def ingest_requests(self, *_: Any, **__: Any) -> list[Any]:
        if self.trial is not None:
            return super().ingest_requests()
        arrived = next(self._script, None)
        if arrived is None:
            self.gracefully_exit = True
        elif arrived:
            self.process_input_requests(arrived)
        return arrived or []

    def serve(self, arrivals: Sequence[list[Any]]) -> Iterator[list[Any]]:
        """Yield the arrivals a few steps apart, then keep stepping until the scheduler is idle."""
        for arrived in arrivals:
            yield arrived
            for _ in range(APART - 1):
                yield []
        while len(self.inflight_steps) or not self.is_fully_idle():
            yield []

    def moved(self, request: TokenizedGenerateReqInput, delivered: list[int]) -> list[Any]:
        """The messages for a request that migrates here from another group, and whose KV is in the shadow."""
        tokens, block = array("q", list(request.input_ids) + delivered), block_tokens(self.page_size)
        whole = tokens[: (len(tokens) - 1) // block * block]
        chain = KeyChain(root_key(CONTENT, None, None), block)
        chain.grow(whole)
        promote = PromoteReq(whole, None, None, 0, list(chain.keys))
        return [promote, as_resumed(request, ResumeState(output_ids=array("q", delivered)))]


def run(args: ServerArgs, scheduler_class: type[DrivenScheduler], gpu: int = 0) -> DrivenScheduler:
    """Run the scheduler as SGLang does in a scheduler process. Raises the scheduler's exception, which SGLang would log
    before it kills the parent process."""
    made: list[DrivenScheduler] = []
    failed: list[str] = []

    class PipedOutputs(scheduler_class):  # type: ignore[valid-type, misc]
        def __init__(self, *arguments: Any, **named: Any) -> None:
            try:
                super().__init__(*arguments, **named)
            except Exception as error:
                print(describe(error), flush=True)
                os._exit(1)
            made.append(self)

        def run_event_loop(self) -> None:
            try:
                super().run_event_loop()
            except Exception as error:
                failed.append(describe(error))

    class Nobody:
        def send(self, _: Any) -> None: ...

    upstream.Scheduler = PipedOutputs
    upstream.run_scheduler_process(args, PortArgs.init_new(args), gpu, 0, 0, None, Nobody())
    if failed:
        raise RuntimeError(failed[0])
    return made.pop()
