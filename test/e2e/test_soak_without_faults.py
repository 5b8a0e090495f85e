"""Soak test: mixed load without any fault is never taken for a stall, on paced engines.

./scripts/test test/e2e/test_soak_without_faults.py -m soak -s
"""

from __future__ import annotations

import contextlib
import json
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import Case, native
from kevlar_testing.e2e.images import about, png
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.e2e.token_requests import request, tokens, update
from kevlar_testing.plugins.tiers import short_and_soak
from kevlar_testing.ports import free_port
from sglang_cpu import pacing
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT

#: The longest prefill takes 5 s and a weight update 6 s, which is far more than the shortest stall.
ENV = {pacing.VARIABLE: "slowdown=3,load_s=2", NO_SLOW_DETECTION_ENVIRONMENT: "0"}
FLAGS = ("--sleep-on-idle", "--chunked-prefill-size", "8192", "--constrained-json-disable-any-whitespace")
ADMIN_KEY = "soak"
CLIENTS, UPDATE_INTERVAL_S = 5, 180.0


def with_grammar(chance: random.Random) -> Case:
    """Each schema is new, and has to be compiled."""
    fields = {f"f{chance.randrange(10**6)}": {"type": chance.choice(["boolean", "integer"])} for _ in range(8)}
    schema = json.dumps({"type": "object", "properties": fields, "required": [*fields]})
    return native("grammar", sampling={"json_schema": schema, "max_new_tokens": 40, "ignore_eos": False})


def prompt_of(chance: random.Random, shortest: int, longest: int) -> list[int]:
    return tokens(chance.randint(shortest, longest), chance.randrange(10**9))


#: how to draw each kind of request, and its weight
KINDS: dict[str, tuple[Callable[[random.Random], Case], float]] = {
    "stream": (lambda chance: request(prompt_of(chance, 10, 300), chance.randint(20, 200)), 10),
    "not streamed": (lambda chance: request(prompt_of(chance, 10, 300), chance.randint(20, 200), stream=False), 3),
    "long prefill": (lambda chance: request(prompt_of(chance, 1000, 6000), 20), 1.5),
    "grammar": (with_grammar, 3),
    "picture": (lambda chance: about(png(*chance.choice([(112, 112), (448, 336)]), chance.randrange(10**9))), 3),
}


@contextlib.contextmanager
def serving(system: str, model: Path, folder: Path) -> Iterator[tuple[Server, Callable[[], None]]]:
    """Yields what clients talk to, and a function that updates all weights."""
    if system == "server":
        with Server(model, folder / "log", *FLAGS, env=ENV) as server:
            yield server, lambda: update(server, model)
        return

    def update_workers() -> None:
        calls = {"pause_generation": {"mode": "retract"}, "update_weights_from_disk": {"model_path": str(model)}}
        for worker in workers:
            for route, body in (calls | {"continue_generation": {}}).items():
                headers = {"Authorization": f"Bearer {ADMIN_KEY}"}
                httpx.post(f"{worker.url}/{route}", json=body, headers=headers, timeout=120).raise_for_status()

    with contextlib.ExitStack() as stack:
        flags = (*FLAGS, "--admin-api-key", ADMIN_KEY)
        workers = [SglangWorker(model, free_port(), folder / f"{n}.log", *flags, env=ENV, usual=()) for n in range(2)]
        for worker in workers:
            stack.callback(worker.stop)
        for worker in workers:
            worker.wait_ready()
        urls, flags = [worker.url for worker in workers], ("--router-mode", system, "--worker-admin-api-key", ADMIN_KEY)
        yield stack.enter_context(Server(None, folder / "log", *flags, behind=urls, env=ENV)), update_workers


@pytest.mark.parametrize("system", ["server", "relay", "token"])
@pytest.mark.parametrize("minutes", short_and_soak("KEVLAR_SOAK_MINUTES", short=1.0, soak=60.0, timeout_each_s=60))
def test_mixed_load_without_faults_moves_nothing(models: Path, tmp_path: Path, minutes: float, system: str) -> None:
    def client(seed: int) -> Counter[str]:
        chance, done = random.Random(seed), Counter[str]()
        while time.monotonic() < ends_at:
            (kind,) = chance.choices([*KINDS], [weight for _, weight in KINDS.values()])
            answer = KINDS[kind][0](chance).run(server.url)
            assert not answer.error, f"{kind}: {answer.error}"
            done[kind] += 1
            time.sleep(chance.expovariate(1 / 4))
        return done

    with serving(system, models / "vision-f32", tmp_path) as (server, update_weights):
        ends_at, updates = time.monotonic() + 60 * minutes, 0
        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = [pool.submit(client, seed) for seed in range(CLIENTS)]
            while time.monotonic() + (interval_s := min(UPDATE_INTERVAL_S, 30 * minutes)) < ends_at:
                time.sleep(interval_s)
                update_weights()
                updates += 1
        done = sum((each.result() for each in clients), Counter[str]())
        stalls = [line for line in server.log.read_text(errors="replace").splitlines() if "has stalled" in line]
        print(f"{dict(done)}, {updates} weight updates, {len(stalls)} stalls (simulated GPUs)")
        assert updates and not stalls and not server.status()["failovers"]
