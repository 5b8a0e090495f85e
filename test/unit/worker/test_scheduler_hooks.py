"""The scheduler calls the hooks of its features as `worker.interfaces` documents them."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.scheduler_fakes import idle_worker
from kevlar_testing.release_lines import IS_BEFORE_1_0_2
from sglang_cpu import torchvision_shim
from sglang_kevlar.worker.batch_limiter import BatchTracker
from sglang_kevlar.worker.pass_times import PassTimes

torchvision_shim.install()

from sglang.srt.managers.io_struct import FlushCacheReqInput, FreezeGCReq, ProfileReq  # noqa: E402
from sglang.srt.managers.scheduler import Scheduler  # noqa: E402
from sglang.srt.utils.common import TypeBasedDispatcher  # noqa: E402

from sglang_kevlar.worker import channels  # noqa: E402
from sglang_kevlar.worker import scheduler as scheduler_module  # noqa: E402
from sglang_kevlar.worker.forced_decode import ForcedDecode  # noqa: E402
from sglang_kevlar.worker.interfaces import KVConnector, RankPlugin  # noqa: E402
from sglang_kevlar.worker.scheduler import KevlarScheduler  # noqa: E402


def recorder(base: type, name: str, calls: list[str], **results: Any) -> Any:
    """A feature that records its calls of the hooks in ``results``, and returns their values."""

    def hook(hook_name: str, result: Any) -> Any:
        return lambda self, *_: calls.append(f"{name}.{hook_name}") or result

    return type(name, (base,), {hook_name: hook(hook_name, result) for hook_name, result in results.items()})()


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """SGLang's constructor and idle hook only record their calls here."""
    recorded: list[str] = []

    def init_failover(self: Any) -> None:
        self._running_batch_tokens, self._forced = deque(), ForcedDecode(idle_worker())
        self.batches = BatchTracker(lambda record: None)
        self._pass_times, self.is_generation = PassTimes(), False  # so no self-check runs

    monkeypatch.setattr(Scheduler, "__init__", lambda *_: recorded.append("SGLang.init"))
    monkeypatch.setattr(Scheduler, "on_idle", lambda _: recorded.append("SGLang.on_idle"))
    monkeypatch.setattr(KevlarScheduler, "_init_failover", init_failover)
    monkeypatch.setattr(KevlarScheduler, "warm_up", lambda _: recorded.append("warm-up"))
    return recorded


def test_a_connector_that_exposes_kv_sees_neither_warm_up_nor_bisection(calls: list[str]) -> None:
    local = recorder(KVConnector, "local", calls, start=True, load_for_request=None)
    exposing = recorder(KVConnector, "exposing", calls, start=True, load_for_request=None)
    type(exposing).exposes_kv = True
    plugin = recorder(RankPlugin, "plugin", calls, start=True, on_promoted=None)
    scheduler = KevlarScheduler(
        None, None, connectors=[exposing, local], plugins=[plugin], wait_for_promotion=lambda: calls.append("wait")
    )
    assert calls[:4] == ["SGLang.init", "local.start", "warm-up", "wait"]
    assert calls[4:] == ["plugin.on_promoted", "exposing.start", "plugin.start"]
    calls.clear()
    scheduler.stop_exposing_kv()
    scheduler.load_kv_for(None)
    assert calls == ["local.load_for_request"]


@pytest.mark.parametrize(("active", "expected"), [(True, "busy.on_idle"), (False, "SGLang.on_idle")])
def test_only_an_active_connector_keeps_an_idle_scheduler_awake(calls: list[str], active: bool, expected: str) -> None:
    scheduler = KevlarScheduler(
        None, None, connectors=[recorder(KVConnector, "busy", calls, start=active, on_idle=True)]
    )
    calls.clear()
    scheduler.on_idle()
    assert calls == [expected]


def test_a_step_without_a_message_has_an_intake_only_with_pending_work_or_after_idling(
    calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Holding(KVConnector):
        """Holds a message for two further steps."""

        steps_left = 0

        def rewrite_messages(self, messages: list[Any]) -> list[Any]:
            self.steps_left = 2 if messages else max(0, self.steps_left - 1)
            return []

        def has_pending_work(self) -> bool:
            return self.steps_left > 0

    monkeypatch.setattr(Scheduler, "process_input_requests", lambda *_: None)
    monkeypatch.setattr(channels, "get_parallel", lambda: SimpleNamespace(pp_rank=0))
    plugin = recorder(RankPlugin, "plugin", calls, before_messages=None)
    scheduler = KevlarScheduler(None, None, connectors=[Holding()], plugins=[plugin])

    def has_intake(*messages: Any) -> bool:
        calls.clear()
        frame = [*messages] if IS_BEFORE_1_0_2 else ([*messages], "header")
        monkeypatch.setattr(channels.SchedulerRequestReceiver, "_pull_raw_reqs", lambda _: frame)
        pulled = channels.RewritingReceiver._pull_raw_reqs(SimpleNamespace(intake=scheduler))
        scheduler.process_input_requests(pulled if IS_BEFORE_1_0_2 else pulled[0])
        return calls == ["plugin.before_messages"]

    assert [has_intake(), has_intake()] == [True, False]
    assert [has_intake(FreezeGCReq()), has_intake(), has_intake(), has_intake()] == [True, True, True, False]
    scheduler.on_idle()
    assert [has_intake(), has_intake()] == [True, False]


def test_a_feature_that_polls_and_does_not_say_when_is_polled_in_every_step(
    calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Scheduler, "process_input_requests", lambda *_: None)
    scheduler = KevlarScheduler(None, None, plugins=[recorder(RankPlugin, "plugin", calls, after_messages=None)])
    calls.clear()
    for _ in range(3):
        scheduler.process_input_requests([])
    assert calls == ["plugin.after_messages"] * 3


def test_handlers_of_features_add_up_and_replace_those_of_sglang(
    calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def init_request_dispatcher(self: Any) -> None:
        handlers = [(kind, lambda _: "of SGLang") for kind in (FreezeGCReq, FlushCacheReqInput)]
        self._request_dispatcher = TypeBasedDispatcher(handlers)

    monkeypatch.setattr(Scheduler, "init_request_dispatcher", init_request_dispatcher)
    monkeypatch.setattr(scheduler_module, "get_parallel", lambda: SimpleNamespace(tp_size=1, pp_size=1))
    first = recorder(KVConnector, "first", [], handlers={ProfileReq: lambda _: calls.append("first")})
    handlers = {ProfileReq: lambda _: calls.append("second"), FreezeGCReq: lambda _: "of the plugin"}
    scheduler = KevlarScheduler(
        None, None, connectors=[first], plugins=[recorder(RankPlugin, "second", [], handlers=handlers)]
    )
    scheduler.init_request_dispatcher()
    calls.clear()
    replies = [scheduler._request_dispatcher(kind()) for kind in (ProfileReq, FreezeGCReq, FlushCacheReqInput)]
    assert replies == [None, "of the plugin", "of SGLang"] and calls == ["first", "second"]
