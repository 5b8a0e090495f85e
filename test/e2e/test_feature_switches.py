"""Optional features with planted faults prove themselves or are switched off, on the CPU and on the simulated GPU."""

from __future__ import annotations

import json

import httpx
import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.audits import ctl
from kevlar_testing.e2e.server import ON_GPU, Server
from kevlar_testing.e2e.streams import Streams, start_on
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens, wait_linked
from kevlar_testing.gpu_simulated import compiled
from sglang_kevlar.core.feature_switches import SAFE_MODE_CRASHES, SELF_CHECKED, SWITCHABLE

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

ALL_FEATURES = ("--keep-kv", "on")
DEVICES = ["cpu", "simulated GPU"]
SLOW_ON_GPU = ["cpu", pytest.param("simulated GPU", marks=pytest.mark.slow)]
NEW_TOKENS = 120
#: The kernels need a real GPU.
CHECKED = {*SELF_CHECKED} - {"kv-copy-kernel", "sampling-kernel"}


@pytest.fixture
def serve(models, tmp_path):
    def start(device: str, *flags: str, **options) -> Server:
        env = {warm.BROKEN: "with_planted_faults", "KEVLAR_TEST_PLANTED": str(tmp_path)}
        if device != "cpu":
            pytest.importorskip("cuda.bindings")
            if reason := compiled.why_not():
                pytest.skip(reason)
            compiled.library()
            env |= {warm.BROKEN: "with_planted_faults_on_simulated_gpu", "KEVLAR_TEST_FULL_GPU": str(tmp_path / "full")}
            flags += ON_GPU
        common = ("--dtype", "bfloat16", "--max-total-tokens", "4000", "--sleep-on-idle")
        return Server(models / "llama-bf16", tmp_path / "log", *common, *flags, env=env, **options)

    return start


def causes(server: Server, group: int) -> dict[str, str]:
    """Why features are off."""
    rows = server.status()["features"]
    return {row["feature"]: row["cause"] for row in rows if row["group"] == group and row["state"] != "on"}


def epochs(server: Server) -> list[int]:
    server.wait_ready()
    return [group["epoch"] for group in server.status()["groups"]]


def cases(seed: int) -> list:
    return [request(tokens(length, seed + length), NEW_TOKENS) for length in (100, 203, 309)]


def assert_complete(answers) -> None:
    assert [(answer.error, len(answer.token_ids[0])) for answer in answers] == [("", NEW_TOKENS)] * len(answers)


def through_a_kill(server: Server, seed: int) -> list:
    streams = start_on(server, 0, cases(seed))
    server.kill(0)
    assert_complete(answers := streams.answers())
    return answers


@pytest.mark.parametrize(
    ("device", "fault", "kv_feature"),
    [
        ("simulated GPU", "wrong", "kv-replication"),
        *(
            pytest.param(*each, marks=pytest.mark.slow)
            for each in [
                ("cpu", "raises", "kv-replication"),
                ("cpu", "raises", "kv-promotion"),
                ("cpu", "wrong", "kv-promotion"),
                ("cpu", "wrong", "kv-replication"),
                ("simulated GPU", "wrong", "kv-promotion"),
                ("simulated GPU", "raises", "kv-replication"),
                ("simulated GPU", "raises", "kv-promotion"),
            ]
        ),
    ],
)
def test_the_self_check_finds_each_faulty_feature_before_the_server_is_ready(
    serve, tmp_path, device, fault, kv_feature
):
    """Replication and promotion are off together, so only one of them is faulty in each run."""
    faulty = CHECKED - {"kv-replication", "kv-promotion"} | {kv_feature}
    for feature in faulty:
        (tmp_path / f"{feature}.{fault}").touch()
    with serve(device, *ALL_FEATURES, "--enable-metrics") as server:
        assert causes(server, 0) == causes(server, 1) == dict.fromkeys(faulty, "self-check")
        first, second = epochs(server)
        assert all("is off in worker group 0" in answer.approximate for answer in through_a_kill(server, 0))
        assert epochs(server) == [first + 1, second]
        ctl(server, "audit")
        assert len(server.status()["failovers"]) == 1
        metric = f'sglang_kevlar_feature_off{{cause="self-check",feature="{kv_feature}",group="1"}} 1'
        server.wait(lambda _: metric in server.get("/metrics").text, "metric", 30)
        log = server.log.read_text()
        assert all(f"The feature {feature} is off in worker group 1 (self-check: " in log for feature in faulty)
        assert "no KV cache is reused" in log and "the rest of a response can differ" in log


@pytest.mark.parametrize("device", SLOW_ON_GPU)
def test_a_feature_that_raises_under_load_crashes_each_replica_once_at_most(serve, tmp_path, device):
    with serve(device, "--keep-kv", "on", "--shadow-memory", "0", "--poison-deaths", "1") as server:
        assert causes(server, 0) == {} and "up to 4,000 tokens from its persistent KV pool" in server.log.read_text()
        for seed, feature in enumerate(("kv-audit", "known-answer-audit", "persistent-kv", "sampling-guard")):
            run_all(server, [request(tokens(200, seed), 1)])
            before = epochs(server)
            (tmp_path / f"{feature}.raises").touch()
            streams = Streams(server, cases(seed))
            while "audit" in feature and feature not in causes(server, 0) | causes(server, 1):
                httpx.post(f"{server.url}/kevlar/audit", timeout=120)
            assert_complete(streams.answers())
            server.wait_ready()
            httpx.post(f"{server.url}/kevlar/audit", timeout=120)
            assert_complete(run_all(server, cases(seed + 10)))
            crashes = [now - then for then, now in zip(before, epochs(server), strict=True)]
            assert crashes == [causes(server, group).get(feature) == "crash" for group in (0, 1)] != [0, 0], feature
            (tmp_path / f"{feature}.raises").unlink()
        assert server.log.read_text().count("Self-check in") == 2


@pytest.mark.slow
def test_a_probe_that_crashes_beside_a_client_takes_the_blame_when_the_search_runs_out_of_time(serve, tmp_path):
    with serve("cpu", "--next-epoch", "off", "--poison-deaths", "1", groups=1) as server:
        streams = start_on(server, 0, [request(tokens(20, 0), 1000)])
        (tmp_path / "probes.raise-slowly").touch()
        httpx.post(f"{server.url}/kevlar/audit", timeout=120)
        (answer,) = streams.answers()
        assert (answer.error, len(answer.token_ids[0]), answer.redirects) == ("", 1000, 1)
        assert epochs(server) == [2] and causes(server, 0) == {"known-answer-audit": "crash"}
        assert "(identified in" not in server.log.read_text()
        assert server.status()["failovers"][-1]["recovery"]["method"] == "reset"


@pytest.mark.feature_kill("switches")
def test_a_feature_that_crashes_a_lone_replica_is_switched_off_and_stays_off_after_a_kill(serve, tmp_path):
    with serve("cpu", "--next-epoch", "off", groups=1) as server:
        (tmp_path / "sampling-guard.raises").touch()
        assert [answer.error for answer in run_all(server, [request(tokens(20, 0), 4)])] == [""]
        assert epochs(server) == [2]
        through_a_kill(server, 0)
        assert epochs(server) == [3] and causes(server, 0) == {"sampling-guard": "crash"}


@pytest.mark.parametrize("device", SLOW_ON_GPU)
def test_features_that_raise_at_a_failover_lose_no_request_and_an_operator_enables_them(serve, tmp_path, device):
    with serve(device, "--keep-kv", "off", "--disable-features", "KV_audit") as server:
        assert causes(server, 0) == {"kv-audit": "flag"}
        for seed, feature in enumerate(("forced-decode", "kv-promotion", "kv-replication")):
            wait_linked(server)
            before = epochs(server)
            streams = start_on(server, 0, cases(seed))
            (tmp_path / f"{feature}.raises").touch()
            if killed := feature != "kv-replication":
                server.kill(0)
            assert_complete(streams.answers())
            after = epochs(server)
            crashes = [after[0] - before[0] - killed, after[1] - before[1]]
            assert crashes == [causes(server, group).get(feature) == "crash" for group in (0, 1)] != [0, 0], feature
            (tmp_path / f"{feature}.raises").unlink()
            assert "ctl restart" in ctl(server, "enable", "all").stdout
            assert ctl(server, "restart", "--all").returncode == 0
            assert {row["state"] for row in json.loads(ctl(server, "features", "--json").stdout)} == {"on"}
        wait_linked(server)
        assert all(answer.recomputed < 100 and not answer.approximate for answer in through_a_kill(server, 5))


def test_unexplained_crashes_lead_to_safe_mode_and_kills_do_not(serve, tmp_path):
    with serve("cpu", "--dtype", "float32", groups=1) as server:
        expected = run_all(server, cases(0))
        for kills in (True, False):
            for _ in range(SAFE_MODE_CRASHES):
                assert causes(server, 0) == {}
                streams = start_on(server, 0, cases(0))
                if kills:
                    server.kill(0)
                else:
                    (tmp_path / f"{server.pid(0, 'rank')}.aborts").touch()
                assert_same(expected, streams.answers())
        server.wait(lambda _: causes(server, 0) == dict.fromkeys(SELF_CHECKED, "safe mode"), "safe mode", 30)
        answers = through_a_kill(server, 0)
        assert_same(expected, answers)
        assert min(answer.recomputed for answer in answers) > 100
        assert "safe mode" in ctl(server, "status").stdout


@pytest.mark.slow
def test_errors_of_the_gpu_that_surface_in_a_feature_switch_nothing_off(serve, tmp_path):
    errors = ["CUDA error: uncorrectable ECC error encountered"] * SAFE_MODE_CRASHES + ["CUDA out of memory."]
    with serve("cpu", "--dtype", "float32", groups=1) as server:
        expected = run_all(server, cases(0))
        for error in errors:
            streams, draft = start_on(server, 0, cases(0)), tmp_path / "draft"
            draft.write_text(error)
            draft.rename(tmp_path / f"{server.pid(0, 'rank')}.sampling-guard.reports")
            assert_same(expected, streams.answers())
            assert causes(server, 0) == {}
        blames_gpu = [each["cause"].startswith("a GPU has failed: ") for each in server.status()["failovers"]]
        assert sorted(blames_gpu) == [False, *[True] * SAFE_MODE_CRASHES]


@pytest.mark.slow
def test_an_operator_disables_all_features_of_a_pipeline_under_load(serve):
    with serve("cpu", "--dtype", "float32", "--pp-size", "2", *ALL_FEATURES) as server:
        checked = {(row["feature"], row["state"], row["reason"]) for row in server.status()["features"]}
        assert checked == {(feature, "on", "") for feature in CHECKED - {"forced-decode"} | {"batch-limit"}}
        expected, streams = run_all(server, cases(0)), start_on(server, 0, cases(0))
        httpx.post(f"{server.url}/kevlar/features/all/disable").raise_for_status()
        assert_same(expected, streams.answers())
        assert min(answer.recomputed for answer in through_a_kill(server, 1)) > 100
        assert epochs(server) == [2, 1] and causes(server, 0) == dict.fromkeys(SWITCHABLE, "operator")
        refused = ctl(server, "enable", "shadow")
        assert refused.returncode and "kv-replication" in refused.stderr
