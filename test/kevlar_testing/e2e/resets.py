"""Servers that reset after the exceptions of `raised_faults`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.raised_faults import NEW_TOKENS
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import assert_same, request, tokens, wait_linked

FLAGS = ("--next-epoch", "off", "--sleep-on-idle", "--enable-metrics", "--max-total-tokens", "4000")
TP_2 = ("--tp-size", "2")
#: An audit's probe in a failed batch would take the blame, and switch the audits off.
NO_AUDITS = ("--audit-share", "0")


def marked(**fields: Any) -> Case:
    """A request at which a planted fault strikes."""
    return request(tokens(200, 1), NEW_TOKENS, return_logprob=True, **fields)


MARKED = marked()


@contextmanager
def servers(models: Path, folder: Path) -> Iterator[Callable[..., Server]]:
    """Gives a function that starts a server, which runs until the end of the block."""
    with ExitStack() as stack:

        def start(faults: Any, *flags: str, groups: int = 1, model: str = "llama-f32", **env: str) -> Server:
            flags, env = (*FLAGS, *NO_AUDITS, *flags), faults.environment | env
            server = stack.enter_context(Server(models / model, folder / "log", *flags, groups=groups, env=env))
            if "--shadow-memory" not in flags:
                wait_linked(server)
            return server

        yield start


def ranks(server: Server, group: int = 0) -> list[int]:
    return server.group(group)["pids"]["ranks"]


def last_recovery(server: Server) -> tuple[str, str]:
    status = server.wait(lambda status: status["failovers"] and status["failovers"][-1]["recovery"], "a recovery", 120)
    recovery = status["failovers"][-1]["recovery"]
    return recovery["method"], recovery["reason"]


def through(server: Server, expected: Answer, method: str, reason: str, case: Case = MARKED) -> Answer:
    """Run the request at which the planted fault strikes. The reason is why no faster method was used."""
    before, last = ranks(server), server.status()["failovers"][-1:]
    answer = case.run(server.url)
    assert_same([expected], [answer])
    epochs = [each["epoch"] for each in server.status()["failovers"]]
    assert epochs[-2:-1] == [each["epoch"] for each in last] and epochs, "there was not exactly one failover"
    assert last_recovery(server) == (method, reason), server.log_end()
    assert (ranks(server) == before) == (method == "reset")
    return answer
