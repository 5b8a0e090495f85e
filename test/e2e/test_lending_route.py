"""Whatever a borrower sends, a real lender's replica keeps running, and each request gets an end."""

from __future__ import annotations

import copy
import math
import random
import re
from array import array
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from sglang.srt.managers import io_struct
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.utils.msgpack_utils import enc_hook

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import tokens
from kevlar_testing.fakes.sibling_link import BorrowerEnd, borrowing
from kevlar_testing.ports import free_port
from kevlar_testing.processes import command_line
from sglang_kevlar.cluster import wire
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.siblings.handshake import Identity
from sglang_kevlar.siblings.protocol import Offer, Output, Replica, Request, Return
from sglang_kevlar.siblings.source import Disconnect
from sglang_kevlar.worker.messages import StartedReqOutput, as_resumed

pytestmark = [pytest.mark.slow, pytest.mark.io, pytest.mark.timeout(900)]

PROMPT = array("q", tokens(40, 1))
NUMBERS = [-(2**63), -2, -1, 0, 1, 2, 39, 40, 5000, 2**31, 2**62, 0.5, -0.0, 1e-30, 1e38, math.inf, math.nan]
OTHERS = [None, True, "", "(", "last", "x" * 10_000, [], [-1], [0], [10**9], [[1.0]], [""], ["("], {}, {"1": math.nan}]
ARRAYS = [array("q"), array("q", [-1]), array("q", [10**9]), array("d", [5.0]), array("q", [5]) * 100_000]
ODD_VALUES = [*NUMBERS, *OTHERS, *ARRAYS, {"99999999": 1.0}, {"thinking_budget": "x"}, {"__req__": 1}]


@pytest.fixture(scope="module")
def lender(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """Half precision forces the last tokens of a resumed request. The short context ends endless requests."""
    port = free_port()
    flags = "--siblings", f"127.0.0.1:{port}", "--dtype", "bfloat16", "--context-length", "160", "--next-epoch", "off"
    with Server(
        models / "llama-bf16", tmp_path_factory.mktemp("lender") / "log", *flags, groups=1, port=port
    ) as server:
        yield server


def sibling_of(server: Server) -> Identity:
    run_dir = re.search(r"--run-dir (\S+)", command_line(server.frontend_pid()))[1]
    return Identity("test:1", "test", read_json(Paths(run_dir).plan, LaunchPlan).configuration, "no key", b"")


def plain(**sampling: Any) -> io_struct.TokenizedGenerateReqInput:
    params = SamplingParams(**{"max_new_tokens": 6, "temperature": 0.7, **sampling})
    params.normalize(None)
    fields = {"input_text": None, "input_embeds": None, "mm_inputs": None, "token_type_ids": None}
    fields |= {"return_logprob": False, "logprob_start_len": -1, "top_logprobs_num": 0, "token_ids_logprob": None}
    return io_struct.TokenizedGenerateReqInput(rid="a", input_ids=PROMPT, sampling_params=params, stream=True, **fields)


def resumed(message: Any, output: list[int]) -> Any:
    return as_resumed(message, ResumeState(output_ids=array("q", output), input_logprobs_sent=True))


def encoded(message: Any) -> bytes:
    return msgspec.msgpack.encode(message, enc_hook=enc_hook)


async def outcome_of(end: BorrowerEnd, replica: Replica, payload: bytes, rid: str) -> str:
    """How the request has ended: the type of its finish reason, or the lender's refusal."""
    end.link.send(Request(replica.epoch, rid, replica.weights_id, payload))
    while True:
        message = await end.next()
        assert isinstance(message, Offer | Return | Output), message
        if isinstance(message, Return):
            assert message.rid == rid
            if message.refusal:
                return f"refused: {message.refusal}"
            end.link.send(Request(replica.epoch, rid, replica.weights_id, payload))  # a large one has only just left
        elif isinstance(message, Output) and not isinstance(
            output := wire.decode_output(message.payload), StartedReqOutput
        ):
            reason = output.finished_reason if isinstance(output, io_struct.AbortReq) else output.finished_reasons[0]
            if reason is not None:
                return f"{reason['type']}: {reason.get('message', '')}"


async def outcomes_of(server: Server, payloads: dict[str, bytes]) -> dict[str, str]:
    before = server.frontend_pid(), server.group(0)["epoch"]
    outcomes = {}
    async with borrowing(sibling_of(server), server.port) as end:
        while not isinstance(replica := await end.next(), Replica):
            assert not isinstance(replica, Disconnect), replica
        for name, payload in payloads.items():
            try:
                outcomes[name] = await outcome_of(end, replica, payload, name)
            except (AssertionError, TimeoutError) as error:
                raise AssertionError(f"{name}: {error!r}\n{server.log_end()}") from None
    server.wait_idle()
    assert (server.frontend_pid(), server.group(0)["epoch"]) == before
    return outcomes


def with_each_odd_value(label: str, base: Any, part: str | None) -> Iterator[tuple[str, bytes]]:
    owner = base if part is None else getattr(base, part)
    for name in owner.__struct_fields__:
        for value in ODD_VALUES:
            changed = copy.copy(owner)
            msgspec.structs.force_setattr(changed, name, value)
            message = changed if part is None else copy.copy(base)
            if part is not None:
                setattr(message, part, changed)
            yield f"{label} {name}={value!r:.40}", encoded(message)


async def test_no_value_of_any_field_crashes_the_replica(lender: Server) -> None:
    with_logprobs = msgspec.structs.replace(plain(), return_logprob=True)
    bases = {"new": plain(), "logprobs": with_logprobs, "resumed": resumed(with_logprobs, [70, 71])}
    payloads = {}
    for label, base in bases.items():
        for part in (None, "sampling_params", *(["resume"] if label == "resumed" else [])):
            payloads |= with_each_odd_value(label, base, part)
    outcomes = await outcomes_of(lender, payloads)
    kinds = [outcome.partition(":")[0] for outcome in outcomes.values()]
    print({kind: kinds.count(kind) for kind in {*kinds}})
    assert kinds.count("length") > 100 and kinds.count("refused") > 1000


async def test_no_damaged_payload_and_no_control_request_reaches_the_replica(lender: Server) -> None:
    chance, whole = random.Random(1), encoded(resumed(plain(), [70, 71]))
    payloads = {f"cut {size}": whole[:size] for size in range(0, len(whole), 7)}
    for number in range(1000):
        at = chance.randrange(len(whole))
        payloads[f"flip {number}"] = whole[:at] + chance.randbytes(1) + whole[at + 1 :]
    control = [io_struct.AbortReq(abort_all=True), io_struct.FlushCacheReqInput(), io_struct.PauseGenerationReqInput()]
    payloads |= {type(each).__name__: encoded(each) for each in control}
    outcomes = await outcomes_of(lender, payloads)
    assert all("is not a request" in outcomes[type(each).__name__] for each in control)


async def test_tokens_that_the_grammar_forbids_end_only_their_request(lender: Server) -> None:
    digits = plain(regex="[0-9]{40}", max_new_tokens=64)
    forbidden = tokens(50, 2)
    payloads = {"caches the prompt": encoded(plain())}
    payloads |= {f"{count} forbidden": encoded(resumed(digits, forbidden[:count])) for count in (1, 2, 8, 50)}
    outcomes = await outcomes_of(lender, {**payloads, "after": encoded(plain(ignore_eos=True))})
    assert outcomes.pop("after").startswith("length")
    del outcomes["caches the prompt"]
    assert all("grammar" in outcome for outcome in outcomes.values()), outcomes
