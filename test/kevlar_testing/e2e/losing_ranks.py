"""Scenarios in which groups lose ranks under load, shared by the CPU tests and the GPU tests (test/gpu)."""

from __future__ import annotations

import os
import signal
import time
from typing import Any

import psutil

from kevlar_testing.e2e.cases import LONG_PROMPT, Answer, answered, check, native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import BEFORE, Streams, start_on
from kevlar_testing.processes import command_line, name

CASES = [
    native("greedy", sampling={"max_new_tokens": 100}),
    native("long", prompt=LONG_PROMPT, sampling={"max_new_tokens": 60}),
    native("penalty", sampling={"frequency_penalty": 0.6, "presence_penalty": 0.3, "max_new_tokens": 100}),
    native("log-probs", stream=False, return_logprob=True, logprob_start_len=0, sampling={"max_new_tokens": 100}),
    native("regex", sampling={"regex": r"([a-z]{1,6} ){40}", "max_new_tokens": 100}),
]


MANY = ["--max-redirects", "50", "--poison-deaths", "5"]


class World:
    """A server whose groups lose ranks, and its baseline responses."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.expected = answered(server.url, CASES)

    def check(self, answers: list[Answer] | None = None) -> None:
        """The given responses, or else new ones, equal the baseline."""
        check(self.expected, answers or [answer for _, answer in answered(self.server.url, CASES)])

    def check_resumed(self, streams: Streams) -> None:
        """The responses to `CASES` equal the baseline, and some have resumed after a failover."""
        answers = streams.answers()
        self.check(answers)
        assert any(answer.redirects for answer in answers), "the kill hit no request"

    def lose(self, group: int, ranks: list[int], tokens: int = BEFORE) -> None:
        """Kill ranks of a group when its streams have ``tokens`` tokens. The responses are unchanged, and the surviving
        ranks keep their processes."""
        before = self.server.group(group)
        streams = start_on(self.server, group, CASES, tokens)
        for rank in ranks:
            os.kill(before["pids"]["ranks"][rank], signal.SIGKILL)
        self.check_resumed(streams)
        now = self.wait_epoch(group, before["epoch"])
        for rank, (one, other) in enumerate(zip(before["pids"]["ranks"], now["pids"]["ranks"], strict=True)):
            assert (one != other) is (rank in ranks), f"rank {rank}: {one}, then {other}"

    def leave(self, group: int) -> None:
        """Only the detokenizer crashes: all ranks leave the epoch, and form the next one."""
        before = self.server.group(group)
        os.kill(before["pids"]["detokenizer"], signal.SIGKILL)
        assert self.wait_epoch(group, before["epoch"])["pids"]["ranks"] == before["pids"]["ranks"]
        self.check()

    def wait_epoch(self, group: int, behind: int) -> dict[str, Any]:
        def there(status: dict[str, Any]) -> bool:
            found = status["groups"][group]
            return found["epoch"] > behind and found["state"] == "ready"

        return self.server.wait(there, f"group {group} behind epoch {behind}")["groups"][group]

    def spare_takes_over(self, group: int) -> None:
        """The only rank of a group crashes, and its spare replaces it."""
        spare = self.spare(group)
        self.lose(group, [0])
        assert self.server.group(group)["pids"]["ranks"] == [spare]

    def spare(self, group: int) -> int:
        """The pid of the spare rank, which belongs to no epoch. The spare is started while the group serves."""
        deadline = time.monotonic() + 60
        while True:
            found = self.server.group(group)["pids"]
            serving = {found["supervisor"], found["detokenizer"], *found["ranks"]}
            children = psutil.Process(found["supervisor"]).children()
            spares = [child.pid for child in children if child.pid not in serving and _is_rank(child.pid)]
            if len(spares) == 1:
                return spares[0]
            assert time.monotonic() < deadline, spares
            time.sleep(0.2)

    def check_alone(self, group: int) -> None:
        """Run all cases on this group while the other group restarts."""
        other = self.server.group(1 - group)
        os.kill(other["pids"]["supervisor"], signal.SIGKILL)
        self.server.wait(lambda s: s["groups"][1 - group]["state"] != "ready", "the other group is down")
        self.check()
        self.server.wait_ready()


def _is_rank(pid: int) -> bool:
    return "scheduler" in command_line(pid) or "rank" in name(pid)
