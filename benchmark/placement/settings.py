"""The settings of the comparison. The best rule serves each below saturation."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from placement import traffic
from placement.engine import H100, L40S
from placement.replay import Deployment, at_load
from placement.traces import Row, read_agents, read_azure, read_mooncake

#: the traces, by their names in the sources
AGENTS = "kv-cache-tester/traces"
MOONCAKE_CHAT = "conversation_trace.jsonl"
MOONCAKE_SYNTHETIC = "synthetic_trace.jsonl"
AZURE_CHAT = "AzureLLMInferenceTrace_conv.csv"
AZURE_CODE = "AzureLLMInferenceTrace_code.csv"


@cache
def read(path: Path) -> Any:
    if path.is_dir():
        return read_agents(path)
    return read_azure(path) if path.suffix.lower() == ".csv" else read_mooncake(path)


class Setting(NamedTuple):
    deployment: Deployment
    #: a function of `traffic`, which gets a source of chance, and the trace if there is one
    draw: Callable[..., list[Row]]
    trace: str | None = None
    #: see `at_load`; None keeps the traffic's own times
    load: float | None = None

    def rows(self, traces: Path, seed: int) -> list[Row]:
        rows = self.draw(Random(seed), read(traces / self.trace)) if self.trace else self.draw(Random(seed))
        return rows if self.load is None else at_load(rows, self.deployment.gpus, self.load)


def h100s(replicas: int = 4, **more: Any) -> Deployment:
    return Deployment([H100] * replicas, **more)


def agents(users: int, deployment: Deployment) -> Setting:
    return Setting(deployment, partial(traffic.agents, users=users), AGENTS)


def recorded(trace: str, load: float, deployment: Deployment) -> Setting:
    return Setting(deployment, traffic.window, trace, load)


MIXED = Deployment([H100, H100, L40S, L40S])
#: with four H100s and one frontend of our server, unless the name says otherwise
SETTINGS = {
    "10 agents, 2 replicas": agents(10, h100s(2)),
    "12 agents": agents(12, h100s()),
    "20 agents": agents(20, h100s()),
    "20 agents, stores": agents(20, h100s(has_stores=True)),
    "20 agents, relay mode": agents(20, h100s(is_relay=True)),
    "20 agents, two routers": agents(20, h100s(is_relay=True, routers=2)),
    "20 agents, two frontends, stores": agents(20, h100s(routers=2, has_stores=True)),
    "16 agents, stores, each replica crashes": agents(16, h100s(has_stores=True, killed=4)),
    "8 agents, 2 replicas, stores, rolling restart": agents(8, h100s(2, has_stores=True, killed=2)),
    "16 agents, a replica is added": agents(16, h100s(added=1)),
    "12 agents, mixed GPUs": agents(12, MIXED),
    "32 agents, 8 replicas": agents(32, h100s(8)),
    "forking sub-agents": Setting(h100s(), partial(traffic.sub_agents, users=8)),
    "documents": Setting(h100s(), partial(traffic.documents, rate=3)),
    "documents, relay mode, kill": Setting(h100s(is_relay=True, killed=1), partial(traffic.documents, rate=3)),
    "documents, two routers": Setting(h100s(is_relay=True, routers=2), partial(traffic.documents, rate=3)),
    "3 documents": Setting(h100s(), partial(traffic.documents, rate=8, count=3)),
    "documents, short answers": Setting(h100s(), partial(traffic.documents, rate=8, answer=8)),
    "chats": Setting(h100s(), partial(traffic.chats, rate=12)),
    "chats, two routers": Setting(h100s(is_relay=True, routers=2), partial(traffic.chats, rate=12)),
    "chats, mixed GPUs": Setting(MIXED, partial(traffic.chats, rate=6)),
    "chats, a replica is added": Setting(h100s(added=1), partial(traffic.chats, rate=12)),
    "rollouts": Setting(h100s(), partial(traffic.rollouts, prompts=32)),
    "Mooncake chat, 2 replicas, 50 %": recorded(MOONCAKE_CHAT, 0.5, h100s(2)),
    "Mooncake chat, 2 replicas, 90 %": recorded(MOONCAKE_CHAT, 0.9, h100s(2)),
    "Mooncake chat, 8 replicas, 90 %, kill": recorded(MOONCAKE_CHAT, 0.9, h100s(8, killed=1)),
    "Mooncake chat, 64 replicas, 90 %": recorded(MOONCAKE_CHAT, 0.9, h100s(64)),
    "Mooncake chat, 70 %, relay mode": recorded(MOONCAKE_CHAT, 0.7, h100s(is_relay=True)),
    "Mooncake synthetic, 8 replicas, 70 %": recorded(MOONCAKE_SYNTHETIC, 0.7, h100s(8)),
    "Mooncake synthetic, 64 replicas, 50 %": recorded(MOONCAKE_SYNTHETIC, 0.5, h100s(64)),
    "Azure chat, 70 %": recorded(AZURE_CHAT, 0.7, h100s()),
    "Azure chat, 70 %, mixed GPUs": recorded(AZURE_CHAT, 0.7, MIXED),
    "Azure code, 30 %": recorded(AZURE_CODE, 0.3, h100s()),
}
