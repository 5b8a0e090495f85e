"""Soak test: an hour with 300 faults loses no request, and memory, descriptors and files are flat in its second half.

./scripts/test test/e2e/test_soak_of_kills.py -m soak -s
"""

from __future__ import annotations

import random
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from kevlar_testing.e2e.cases import PROMPT, Case, answered, check, native
from kevlar_testing.e2e.raised_faults import IN_LOGITS, IN_RESULT, IN_SAMPLER, NEW_TOKENS, RaisedFaults
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.worker_pool import WorkerPool, redirected
from kevlar_testing.plugins.tiers import short_and_soak

KILL_INTERVAL_S = 12.0
#: A planted exception strikes only while a request of this length runs.
TOKENS = NEW_TOKENS
#: range of the tokens that each stream has at a kill
KILL_AT_TOKENS = (1, 12)
#: how much each resource may grow in the second half of the run
MAX_GROWTH = {"MiB": 4.0, "descriptors": 2, "files": 2, "KiB of files": 256}
#: A shorter run is still warming up in its second half.
MIN_KILLS_FOR_GROWTH = 100
KILLS = short_and_soak("KEVLAR_DEATHS", short=4, soak=300, timeout_each_s=60)

#: the use of each resource, by its owner and its unit
Sample = dict[tuple[str, str], float]


def cases() -> list[Case]:
    listed = [native(f"stream {i}", prompt=f"{PROMPT} {i}", sampling={"max_new_tokens": TOKENS}) for i in range(4)]
    listed.append(native("whole", stream=False, sampling={"max_new_tokens": TOKENS}))
    # Relay mode resumes a chat from its text. A random model's text is often split into other tokens, unless forced.
    chat = {"model": "m", "messages": [{"role": "user", "content": PROMPT}], "temperature": 0, "stream": True}
    return [*listed, Case("chat", "/v1/chat/completions", chat | {"max_tokens": TOKENS, "logit_bias": {"900": 100}})]


def sample(processes: dict[str, int], folders: Iterable[Path]) -> Sample:
    used: Sample = {}
    for name, pid in processes.items():
        process = psutil.Process(pid)
        used |= {(name, "MiB"): process.memory_info().rss / 2**20, (name, "descriptors"): process.num_fds()}
    for folder in folders:
        # Not the targets of links: those are the KV pools, which fill up as they should.
        sizes = [path.lstat().st_blocks / 2 for path in folder.rglob("*")]
        used |= {(folder.name, "files"): len(sizes), (folder.name, "KiB of files"): sum(sizes)}
    return used


def server_sampler(server: Server, run_dir: Path) -> Callable[[], Sample]:
    """A function that waits until all groups serve, and samples the processes and folders that outlive a fault."""
    processes = {"launcher": server.process.pid, "frontend": server.frontend_pid()}
    processes |= {f"supervisor {group}": server.pid(group, "supervisor") for group in range(server.groups)}

    def take_sample() -> Sample:
        server.wait_ready()
        server.wait_idle()
        return sample(processes, [run_dir, Path("/dev/shm")])

    return take_sample


def soak(front: Server, kills: int, kill: Callable[[int], object], recover: Callable[[], Sample]) -> None:
    """``kill``: gets a group that runs requests. ``recover``: waits until all groups serve, and takes a sample."""
    expected, chance = answered(front.url, cases()), random.Random(1)
    samples, migrated, began = [], 0, time.monotonic()
    for number in range(kills):
        time.sleep(max(0.0, began + number * KILL_INTERVAL_S - time.monotonic()))
        # New salts, so that whatever remembers prefixes has to forget some.
        streams = Streams(front, [replace(case, body=case.body | {"cache_salt": f"{number}"}) for case, _ in expected])
        streams.wait(chance.randint(*KILL_AT_TOKENS))
        victim = max(front.status()["groups"], key=lambda group: (group["running"], chance.random()))
        kill(victim["id"])
        check(expected, streams.answers())
        samples.append(recover())
        migrated += redirected(front, victim["id"], victim["epoch"])
        print(f"kill {number + 1} at {time.monotonic() - began:.0f} s, {migrated} migrations: {samples[-1]}")
    assert migrated >= kills
    if kills >= MIN_KILLS_FOR_GROWTH:
        grown = {key: growth([each[key] for each in samples]) for key in samples[0]}
        print(f"growth in the second half: {grown}")
        assert not {key: amount for key, amount in grown.items() if amount > MAX_GROWTH[key[1]]}


def growth(values: list[float]) -> float:
    """From the middle of the run to its end. Medians of ten samples, because connections come and go."""
    middle = len(values) // 2
    return round(statistics.median(values[-10:]) - statistics.median(values[middle - 10 : middle]), 1)


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize("kills", KILLS)
def test_server_loses_no_request_and_does_not_grow(
    models: Path, tmp_path_factory: pytest.TempPathFactory, kills: int, groups: int
) -> None:
    directory = tmp_path_factory.mktemp("soak")
    run_dir, chance = directory / "run", random.Random(2)
    flags = "--run-dir", str(run_dir), "--enable-metrics"
    with Server(models / "llama-f32", directory / "log", *flags, groups=groups) as server:
        recover = server_sampler(server, run_dir)
        soak(server, kills, lambda group: server.kill(group, chance.choice(["rank", "rank", "detokenizer"])), recover)


@pytest.mark.parametrize("kills", KILLS)
def test_lone_replica_with_exceptions_and_kills_loses_no_request_and_does_not_grow(
    models: Path, tmp_path_factory: pytest.TempPathFactory, kills: int
) -> None:
    """Without a warm standby, as on GPUs. The probation is off: at this rate, only one exception would reset."""
    directory = tmp_path_factory.mktemp("soak")
    run_dir = directory / "run"
    chance = random.Random(2)
    exceptions = RaisedFaults(directory / "faults", has_probation=False)
    kinds = ["exception", "detokenizer", "exception", "rank"]
    faults = (kinds + chance.choices(kinds, k=kills))[:kills]
    methods: list[str] = []
    flags = "--run-dir", str(run_dir), "--enable-metrics", "--next-epoch", "off"
    with Server(models / "llama-f32", directory / "log", *flags, groups=1, env=exceptions.environment) as server:
        take_sample = server_sampler(server, run_dir)

        def strike(group: int) -> None:
            fault = faults[len(methods)]
            if fault == "exception":
                # This text prevents safe mode, which would switch off the features under test.
                error = "planted, as with --allow-chaos"
                exceptions.plant(chance.choice([IN_LOGITS, IN_SAMPLER, IN_RESULT]), tokens=0, error=error)
            else:
                server.kill(group, fault)

        def recover() -> Sample:
            used = take_sample()
            assert exceptions.has_struck()
            recovery = server.status()["failovers"][-1]["recovery"]
            assert recovery["method"] == ("new_processes" if faults[len(methods)] == "rank" else "reset"), recovery
            methods.append(recovery["method"])
            return used

        soak(server, kills, strike, recover)
    print(Counter(zip(faults, methods, strict=True)))
    assert exceptions.loads == 1 + methods.count("new_processes")


@pytest.mark.parametrize("kills", KILLS)
def test_router_in_relay_mode_loses_no_request_and_does_not_grow(models: Path, tmp_path: Path, kills: int) -> None:
    with (
        WorkerPool(models / "llama-f32", tmp_path) as pool,
        pool.router("--router-mode", "relay", "--policy", "round_robin") as router,
    ):

        def recover() -> Sample:
            pool.wait_ready()
            return sample({"router": router.process.pid}, [])

        soak(router, kills, pool.kill, recover)
