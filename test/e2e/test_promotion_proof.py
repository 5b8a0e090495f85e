"""The self-check proves that a promoted context gives the logprobs of an ordinary prefix hit, or says why it cannot."""

from __future__ import annotations

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e import hybrid_drafts, planted_models
from kevlar_testing.e2e.audits import ctl
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.speculation import command_line
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import CHECKS, request, tokens, wait_linked

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

FLAGS = ("--keep-kv", "off", "--max-total-tokens", "4000", "--sleep-on-idle")
PASSED = ("on", "", "")
OUTSIDE_STATE = "the model keeps state that is not replicated"
ADVICE = "`ctl enable kv-promotion` and `ctl restart --all`"


@pytest.fixture
def serve(models, tmp_path):
    def start(model: str, traits: list[str], *flags: str) -> Server:
        """``traits``: those of `planted_models`, for each worker group."""
        env = CHECKS | {warm.BROKEN: "with_planted_models", planted_models.VARIABLE: " ".join(traits)}
        dtype = ("--dtype", "bfloat16" if model.endswith("bf16") else "float32")
        return Server(models / model, tmp_path / "log", *FLAGS, *dtype, *flags, groups=len(traits), env=env)

    return start


def verdicts(server: Server, feature: str = "kv-promotion") -> list[tuple[str, str, str]]:
    rows = server.status()["features"]
    return [(row["state"], row["cause"], row["reason"]) for row in rows if row["feature"] == feature]


def assert_verdict(verdict: tuple[str, str, str], state: str, cause: str, *phrases: str) -> None:
    assert verdict[:2] == (state, cause) and all(phrase in verdict[2] for phrase in phrases), verdict


def recomputed_after_a_kill(server: Server, seed: int) -> int:
    streams = start_on(server, 0, [request(tokens(300, seed), 120)])
    server.kill(0)
    (answer,) = streams.answers()
    assert not answer.error and answer.redirects
    return answer.recomputed


def test_state_outside_the_pool_is_caught_under_noise_and_the_noise_alone_is_not(serve):
    with serve("llama-bf16", ["slot+noise", "noise"]) as server:
        planted, healthy = verdicts(server)
        assert_verdict(planted, "off", "self-check", OUTSIDE_STATE)
        assert healthy == PASSED


def test_a_check_that_runs_out_of_memory_is_no_wrong_result(models, tmp_path):
    env = {warm.BROKEN: "no_memory_for_copies"}
    with Server(models / "llama-f32", tmp_path / "log", "--next-epoch", "off", groups=1, env=env) as server:
        for feature in ("kv-replication", "kv-promotion"):
            assert_verdict(verdicts(server, feature)[0], "on", "", "was not checked", "no memory")


@pytest.mark.slow
def test_each_kind_of_state_outside_the_pool_is_caught(serve):
    kinds = ["slot", "row", "slot+decode", "slot+sparse"]
    with serve("llama-f32", kinds, "--json-model-override-args", '{"index_topk": 200}') as server:
        for _, verdict in zip(kinds, verdicts(server), strict=True):
            assert_verdict(verdict, "off", "self-check", OUTSIDE_STATE)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["gpt-oss-f32", "qwen3.5-f32"])
def test_a_promotion_that_does_nothing_and_state_beside_checkpoints_are_caught(serve, model):
    with serve(model, ["no_promotion", "slot"]) as server:
        not_promoted, planted = verdicts(server)
        assert_verdict(not_promoted, "off", "self-check", "was not promoted")
        assert_verdict(planted, "off", "self-check", OUTSIDE_STATE)


@pytest.mark.slow
def test_rounding_that_depends_only_on_the_slots_is_no_fault(serve):
    """A promoted window has other slots than the original one."""
    with serve("gpt-oss-f32", ["slot_noise"] * 2) as server:
        assert [state for state, *_ in verdicts(server)] == ["on"] * 2


def test_an_untested_pool_with_an_inconclusive_check_is_off_until_an_operator_enables_it(serve):
    with serve("llama-f32", ["untested+unused"] * 2) as server:
        for verdict in verdicts(server):
            assert_verdict(verdict, "off", "inconclusive", "without the index keys", ADVICE)
        assert ADVICE in server.log.read_text() and "no KV cache is reused" in server.log.read_text()
        assert ctl(server, "enable", "kv-promotion").returncode == ctl(server, "restart", "--all").returncode == 0
        wait_linked(server)
        assert recomputed_after_a_kill(server, 0) < 100
        server.wait_ready()
        for _, verdict in zip(range(2), verdicts(server), strict=True):
            assert_verdict(verdict, "on", "", "was not proven")


@pytest.mark.slow
def test_only_an_untested_pool_needs_a_conclusive_check(serve):
    with serve("llama-f32", ["untested", "unused"]) as server:
        conclusive, tested = verdicts(server)
        assert conclusive == PASSED
        assert_verdict(tested, "on", "", "was not proven", "without the index keys")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (("--disable-features", "self-check"), "the self-check is off"),
        (("--json-model-override-args", '{"index_topk": 5000}'), "no context of more than 5000 tokens fits"),
    ],
)
def test_an_untested_pool_that_cannot_be_checked_is_off_until_an_operator_enables_it(serve, flags, reason):
    with serve("llama-f32", ["untested"] * 2, *flags) as server:
        assert recomputed_after_a_kill(server, 0) > 300
        server.wait_ready()
        for _, verdict in zip(range(2), verdicts(server), strict=True):
            assert_verdict(verdict, "off", "inconclusive", reason, ADVICE)
        assert ctl(server, "enable", "kv-promotion").returncode == ctl(server, "restart", "--all").returncode == 0
        wait_linked(server)
        assert recomputed_after_a_kill(server, 1) < 100


def assert_conclusive(server: Server) -> None:
    """A model with several parts has controls, like one whose pool is untested."""
    assert verdicts(server) == verdicts(server, "kv-replication") == [PASSED] * 2


def slow(model: str, flags: str = ""):
    return pytest.param(model, flags, marks=pytest.mark.slow, id=f"{model} {flags}".strip())


@pytest.mark.parametrize(
    ("model", "flags"),
    [
        pytest.param("nemotron-h-f32", "", id="nemotron-h-f32"),
        # The check's own context is shorter.
        pytest.param("gpt-oss-f32", "--shadow-min-context 1000", id="gpt-oss-f32"),
        slow("qwen3.5-f32"),
        slow("qwen3.5-f32", "--tp-size 2 --chunked-prefill-size 200"),
        slow("qwen3.5-f32", "--tp-size 2 --dp-size 2 --enable-dp-attention"),
        slow("qwen3.5-bf16"),
        slow("nemotron-h-bf16", "--page-size 64 --mamba-radix-cache-strategy extra_buffer_lazy"),
        slow("gpt-oss-bf16", "--page-size 16 --enable-hierarchical-cache"),
        slow("mla-f32", "--tp-size 2 --max-queued-requests 2"),
    ],
)
def test_the_check_is_conclusive_for_a_healthy_model(serve, model, flags):
    with serve(model, ["untested"] * 2, *flags.split()) as server:
        assert_conclusive(server)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["llama-f32", "gpt-oss-f32"])
def test_the_check_is_conclusive_with_eagle(serve, models, model):
    with serve(model, ["untested"] * 2, *command_line(models, "EAGLE")) as server:
        assert_conclusive(server)


@pytest.mark.slow
def test_the_check_is_conclusive_with_mtp_and_recurrent_states(models, tmp_path):
    model = hybrid_drafts.with_mtp_layer(models / "qwen3.5-f32", tmp_path / "model")
    flags = (*FLAGS, *command_line(models, "NEXTN"), "--mamba-radix-cache-strategy", "extra_buffer")
    with Server(model, tmp_path / "log", *flags, env={warm.BROKEN: "with_hybrid_drafts"}) as server:
        assert_conclusive(server)
