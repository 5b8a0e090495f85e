"""In-memory fakes for the frontend's actor (`core.failover.Failover`)."""

from __future__ import annotations

from array import array
from collections.abc import Callable
from typing import Any

from sglang_cpu import torchvision_shim

torchvision_shim.install()

# Tests import these from here: sglang itself must not be imported before the line above.
from sglang.srt.managers.io_struct import AbortReq as AbortReq  # noqa: E402
from sglang.srt.managers.io_struct import BatchStrOutput as BatchStrOutput  # noqa: E402
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput as TokenizedGenerateReqInput  # noqa: E402
from sglang.srt.sampling.sampling_params import SamplingParams  # noqa: E402

from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan  # noqa: E402
from sglang_kevlar.core.adapter_holders import FleetAdapters  # noqa: E402
from sglang_kevlar.core.group_lifecycle import GroupLifecycle  # noqa: E402
from sglang_kevlar.core.group_source import ChannelFullError, Place, QueuedChannel  # noqa: E402
from sglang_kevlar.core.journal import Journal  # noqa: E402
from sglang_kevlar.core.membership import GroupReady  # noqa: E402
from sglang_kevlar.features.frontend import request_hooks  # noqa: E402
from sglang_kevlar.server.failover import SglangFailover  # noqa: E402
from sglang_kevlar.upstream.adapter import outputs_api  # noqa: E402


def plan(args: KevlarArgs) -> LaunchPlan:
    return LaunchPlan(
        version=1,
        upstream="test",
        launch_id="test",
        kevlar=args,
        tp_size=1,
        pp_size=1,
        gpu_ids=[[0]] * args.worker_groups,
        host="",
        port=0,
        server_args_file="",
    )


def make_failover(clients, groups, plan, paths, incarnation, events, metrics, mark="", kind=SglangFailover):
    """A failover actor with the hooks of all features."""
    journal = Journal(plan.kevlar, incarnation, mark)
    return kind(clients, groups, plan, journal, events, metrics, request_hooks(paths))


class FakeGroups:
    """Stands in for `WorkerGroups`, with as many groups as ``args`` says, in a simulated world."""

    def __init__(
        self,
        world: Any,
        args: KevlarArgs,
        kill: Callable[[int, int, str], None],
        internal_error: Callable[..., None],
    ) -> None:
        self._world = world
        self._ids = list(range(args.worker_groups))
        self.active = args.worker_groups - args.standby_groups
        self.kill, self.on_internal_error = kill, internal_error
        #: groups that were allowed to exit
        self.gone: list[int] = []
        self.urgent_calls = 0
        self.adapters = FleetAdapters()

    def skip_backoff(self) -> None:
        self.urgent_calls += 1

    def release(self, group: int) -> None:
        self.gone.append(group)

    def ids(self) -> list[int]:
        return self._ids

    def known(self, group: int) -> Any:
        return self._world.known[group]

    def all_known(self) -> list[Any]:
        return [self.known(group) for group in self._ids]

    def open(self, ready: GroupReady) -> FakeChannel:
        place = Place(
            str(ready.group), standby=ready.lifecycle.known.role == "standby", endpoints=tuple(ready.shadow_endpoints)
        )
        return FakeChannel(self._world, ready.lifecycle, place)


class FakeChannel(QueuedChannel):
    """A channel without sockets. Its ``world`` records the sent messages and supplies the received ones."""

    def __init__(self, world: Any, lifecycle: GroupLifecycle, place: Place) -> None:
        super().__init__(lifecycle, place)
        self.world = world
        self.full = False
        world.opened(self)

    async def connected(self) -> bool:
        return bool(await self.world.connected(self))

    def send(self, message: Any) -> None:
        if self.closed:
            return
        if self.full:
            raise ChannelFullError(f"worker group {self.group} (epoch {self.epoch}) does not read its input")
        self.world.sent(self, message)


def tokenized(rid: str, prompt: list[int], max_new_tokens: int = 16, **changes: Any) -> TokenizedGenerateReqInput:
    fields: dict[str, Any] = {
        "rid": rid,
        "input_text": None,
        "input_ids": array("q", prompt),
        "input_embeds": None,
        "mm_inputs": None,
        "token_type_ids": None,
        "sampling_params": SamplingParams(max_new_tokens=max_new_tokens),
        "return_logprob": False,
        "logprob_start_len": -1,
        "top_logprobs_num": 0,
        "token_ids_logprob": None,
        "stream": True,
    }
    return TokenizedGenerateReqInput(**(fields | changes))


_UNUSED = {
    name: None
    for name in BatchStrOutput.__struct_fields__
    if name.startswith(("input_", "output_token", "output_top", "output_hidden", "placeholder"))
    or name in ("routed_experts", "indexer_topk")
}


def str_batch(*rows: tuple[str, list[int], str, dict[str, Any] | None], retractions: int = 0) -> BatchStrOutput:
    """One output message: rows of (wire id, new tokens, new text, finish reason)."""
    count = len(rows)
    return BatchStrOutput(
        rids=[row[0] for row in rows],
        output_strs=[row[2] for row in rows],
        finished_reasons=[row[3] for row in rows],
        completion_tokens=[1] * count,
        reasoning_tokens=[0] * count,
        **outputs_api.token_fields([array("q", row[1]) for row in rows]),
        **outputs_api.usage_fields([(1, 0, retractions)] * count),
        **_UNUSED,
    )


def tokens_of(batch: Any) -> list[list[int]]:
    """The new token ids of each row."""
    return [list(outputs_api.tokens(batch, row)) for row in range(len(batch.rids))]
