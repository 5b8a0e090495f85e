"""Operating a server: control requests, maintenance, a frontend crash, refusals, and cleanup at shutdown."""

from __future__ import annotations

import contextlib
import io
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing import monitoring, warm
from kevlar_testing.conformance.client import EventReader
from kevlar_testing.cpu_limiter import little_cpu
from kevlar_testing.e2e.cases import LONG_PROMPT, PROMPT, Answer, native
from kevlar_testing.e2e.leftovers import Leftovers
from kevlar_testing.e2e.measured_load import MeasuredLoad
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.ports import free_port
from sglang_kevlar.ctl.__main__ import main as run_ctl

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module")
def leftovers(tmp_path_factory: pytest.TempPathFactory) -> Leftovers:
    return Leftovers(tmp_path_factory.mktemp("run") / "r")


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory, leftovers: Leftovers):
    flags = ("--enable-metrics", "--enable-lora", "--max-lora-rank", "16", "--lora-target-modules", "all")
    # The back-off is longer than the hold time, and does not grow.
    limits = (
        "--hold-timeout",
        "2",
        "--hold-queue",
        "3",
        "--next-epoch",
        "off",
        "--restart-backoff",
        "4",
        "--restart-backoff-max",
        "4",
    )
    eager = ("--hang-timeout", "2", "--hang-per-ktoken", "2")
    flags = (*flags, *limits, *eager, *leftovers.flags)
    with Server(models / "llama-f32", tmp_path_factory.mktemp("server") / "log", *flags) as server:
        yield server


CASE = native("steady", sampling={"max_new_tokens": 80})
#: still runs long after the test migrates it
LONG = native("long", sampling={"max_new_tokens": 200})


@pytest.fixture(scope="module")
def baseline(server: Server) -> Answer:
    """The baseline response of `LONG`."""
    server.wait_ready()
    return LONG.run(server.url)


def post(server: Server, path: str, **body: object) -> httpx.Response:
    return httpx.post(server.url + path, json=body, timeout=180)


@pytest.mark.timeout(600)
def test_status_health_and_metrics(server: Server) -> None:
    status = server.status()
    assert {"version", "upstream", "uptime_s", "groups", "failovers"} <= status.keys()
    for number, group in enumerate(status["groups"]):
        assert group["id"] == number and group["state"] == "ready" and group["role"] == "active"
        for pid in (group["pids"]["supervisor"], *group["pids"]["ranks"], group["pids"]["detokenizer"]):
            os.kill(pid, 0)
    assert httpx.get(f"{server.url}/health_generate", timeout=30).status_code == 200
    metrics = httpx.get(f"{server.url}/metrics", timeout=30).text
    assert 'sglang_kevlar_group_ready{group="0"} 1.0' in metrics
    assert 'worker_group="1"' in metrics, "upstream's metrics do not tell the groups apart"
    said = server.log.read_text()
    assert set(re.findall(r"^\[[-\d]+ [:\d]+ group (\d)(?: PID\d+)?\] ", said, re.M)) == {"0", "1"}


@pytest.mark.timeout(600)
def test_planned_restart_migrates_live_requests(server: Server, baseline: Answer) -> None:
    server.wait_ready()
    streams = Streams(server, [LONG] * 6)
    streams.wait()
    group = server.serving_group()
    epoch = server.group(group)["epoch"]
    assert post(server, f"/kevlar/groups/{group}/restart").status_code == 202
    answers = streams.answers()
    assert [baseline.difference(answer) for answer in answers] == [None] * 6
    assert any(answer.redirects for answer in answers)
    server.wait(lambda s: s["groups"][group]["epoch"] == epoch + 1, "the start of its next epoch")
    assert post(server, f"/kevlar/groups/{group}/restart").status_code == 202, "it may hang in its start"
    server.wait(lambda s: s["groups"][group]["epoch"] > epoch + 1 and s["groups"][group]["state"] == "ready", "restart")
    outage = server.group(group)["last_outage"]
    assert (
        outage["weights_s"] > 0 and f"worker group {group} was gone for {outage['seconds']:.1f} s" in server.log_end()
    )
    assert post(server, "/kevlar/groups/7/restart").status_code == 404


def ctl(server: Server, *words: str) -> subprocess.CompletedProcess[str]:
    """Runs in this process, because starting one takes longer than most responses. test/unit/tools/test_ctl.py runs it
    as a command."""
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(io.StringIO()) as errors:
        status = run_ctl([words[0], "--url", server.url, *words[1:]])
    return subprocess.CompletedProcess(words, status, output.getvalue(), errors.getvalue())


@pytest.mark.timeout(600)
def test_a_drain_migrates_live_requests_and_can_be_undone(server: Server, baseline: Answer) -> None:
    """The command waits until the group is empty. The group's requests resume exactly on the other group."""
    server.wait_ready()
    epochs = [group["epoch"] for group in server.status()["groups"]]
    streams = Streams(server, [LONG] * 6)
    streams.wait()
    group = server.serving_group()
    drained = ctl(server, "drain", str(group), "--grace", "0")
    assert drained.returncode == 0, drained.stderr
    emptied = server.group(group)
    assert emptied["running"] == emptied["grace_left_s"] == 0
    answers = streams.answers()
    assert [baseline.difference(answer) for answer in answers] == [None] * 6
    assert any(answer.redirects for answer in answers)
    status = ctl(server, "status")
    assert "draining" in status.stdout and status.returncode == 0
    assert ctl(server, "undrain", str(group)).returncode == 0
    assert [g["state"] for g in server.status()["groups"]] == ["ready"] * 2
    assert [g["epoch"] for g in server.status()["groups"]] == epochs, "it was started anew"
    assert ctl(server, "drain", "7").returncode == 1
    assert "drained by an operator" in ctl(server, "failovers").stdout


@pytest.mark.timeout(600)
def test_a_flushed_group_copies_no_kv_from_a_busy_group(server: Server) -> None:
    """The busy group is flushed later, and holds stale KV until then."""
    server.wait_ready()
    cases = [request(tokens(200, seed), 20) for seed in (1, 2)]
    assert post(server, "/kevlar/groups/1/drain").status_code == 202
    assert [case.run(server.url).cached for case in cases] == [0, 0]
    # The router forgets a drained group's cached prefixes, so these requests will go to the group that is idle.
    for group, order in ((1, "undrain"), (0, "drain"), (0, "undrain"), (1, "drain")):
        assert post(server, f"/kevlar/groups/{group}/{order}").status_code == 202
    with ThreadPoolExecutor(2) as pool:
        running = pool.submit(request(tokens(100, 3), 1000).run, server.url)
        assert server.serving_group() == 0
        assert post(server, "/kevlar/groups/1/undrain").status_code == 202
        flush = pool.submit(post, server, "/flush_cache?timeout=60")
        time.sleep(0.5)
        answer = cases[0].run(server.url)
        assert answer.cached == 0
        assert not flush.done(), "group 0 was not busy for long enough"
        assert running.result().status == flush.result().status_code == 200
    assert cases[1].run(server.url).cached == 0


@pytest.mark.timeout(600)
def test_runtime_updates_are_replayed_on_a_restarted_group(
    server: Server, models: Path, other_weights: Path, tmp_path: Path
) -> None:
    """Weights from disk and an adapter are loaded into all groups, and again into a group that restarts after a
    crash."""
    server.wait_ready()
    before = CASE.run(server.url)
    assert post(server, "/flush_cache?timeout=30").status_code == 200
    update = post(server, "/update_weights_from_disk", model_path=str(other_weights), weight_version="two")
    assert update.status_code == 200, update.text
    adapter = shutil.copytree(models / "lora", tmp_path / "adapter")
    load = post(server, "/load_lora_adapter", lora_name="late", lora_path=str(adapter))
    assert load.status_code == 200, load.text
    shutil.rmtree(adapter)  # as a trainer does with an old checkpoint
    adapted = native("adapted", lora_path="late", sampling={"max_new_tokens": 40})
    with ThreadPoolExecutor(8) as pool:
        after = list(pool.map(lambda _: CASE.run(server.url), range(8)))
        with_adapter = adapted.run(server.url)
    assert {tuple(answer.token_ids[0]) for answer in after} == {tuple(after[0].token_ids[0])}, "groups differ"
    assert after[0].token_ids != before.token_ids

    # The updates must survive a restart of the frontend and of each group.
    replace_frontend(server)
    for group in (0, 1):
        server.kill(group)
        server.wait(lambda s, group=group: s["groups"][group]["state"] != "ready", "loss")
        server.wait(lambda s, group=group: s["groups"][group]["state"] == "ready", "return")
    server.wait_ready()
    assert all(group["weight_version"] == "two" for group in server.status()["groups"])
    with ThreadPoolExecutor(8) as pool:
        again = list(pool.map(lambda _: CASE.run(server.url), range(8)))
        adapted_again = list(pool.map(lambda _: adapted.run(server.url), range(4)))
    assert [after[0].difference(answer) for answer in again] == [None] * 8
    assert [with_adapter.difference(answer) for answer in adapted_again] == [None] * 4
    undo = post(server, "/update_weights_from_disk", model_path=str(models / "llama-f32"))
    assert undo.status_code == 200, undo.text
    assert CASE.run(server.url).token_ids == before.token_ids


@pytest.mark.timeout(600)
def test_rolling_update_gives_each_response_one_weight_version(
    server: Server, models: Path, other_weights: Path
) -> None:
    """Under load, each response is complete, uses one version, and reports it. That includes multi-part responses."""
    server.wait_ready()
    cases = [
        *(native(f"stream {i}", prompt=f"def f{i}(x):", sampling={"max_new_tokens": 100}) for i in range(3)),
        native("several", prompt="class A:", sampling={"max_new_tokens": 40, "n": 3}),
    ]

    def answers() -> list[list[list[int]]]:
        with ThreadPoolExecutor(len(cases)) as pool:
            return [answer.token_ids for answer in pool.map(lambda case: case.run(server.url), cases)]

    one = answers()
    done = ctl(server, "weights", str(other_weights), "--version", "two")
    assert done.returncode == 0, done.stderr
    two = answers()
    assert all(before != after for before, after in zip(one, two, strict=True))
    expected = [(case, {"one": a, "two": b}) for case, a, b in zip(cases, one, two, strict=True)]
    with MeasuredLoad(server, expected) as load:
        load.more(4)
        done = ctl(server, "weights", str(models / "llama-f32"), "--version", "one")
        assert done.returncode == 0, done.stderr
        load.more(4)
    assert load.versions.keys() == {"one", "two"} and load.phase.moved
    assert server.status()["weights"]["state"] == "done"

    refused = ctl(server, "weights", "/nowhere")
    assert refused.returncode == 1 and "no group has the new weights" in refused.stderr, refused.stderr
    assert [group["weight_version"] for group in server.status()["groups"]] == ["one", "one"]
    assert answers() == one


@pytest.mark.timeout(600)
def test_without_a_group_requests_wait_and_then_fail_with_a_clear_error(server: Server) -> None:
    """Beyond the hold queue and beyond the hold time: 503 with Retry-After; after the first token no [DONE]."""
    server.wait_ready()
    server.wait_idle()
    streaming = native("cut", sampling={"max_new_tokens": 3000})
    with ThreadPoolExecutor(16) as pool, contextlib.ExitStack() as outage:
        begun = Streams(server, [streaming])
        begun.wait()
        outage.enter_context(server.without_restarts())
        server.kill_all_at_once()
        server.wait(lambda s: all(g["state"] == "down" for g in s["groups"]), "loss of both groups", 30)
        body = {"text": PROMPT, "sampling_params": {"max_new_tokens": 4}}
        waiting = [pool.submit(post, server, "/generate", **body, stream=i % 2 == 0) for i in range(8)]
        refused = [one.result() for one in waiting]
        [cut] = begun.answers()
    assert all(response.status_code == 503 for response in refused)
    assert all(int(response.headers["retry-after"]) > 0 for response in refused)
    texts = " ".join(response.text for response in refused)
    assert "hold queue is full" in texts and "waited 2 s" in texts
    assert not cut.done and "waited" in cut.error, (cut.done, cut.error)
    server.wait_ready()
    assert CASE.run(server.url).status == 200


@pytest.mark.timeout(600)
def test_bad_requests_during_a_failover_do_not_affect_accepted_ones(server: Server) -> None:
    """An invalid request fails alone, also during a failover. No accepted request is lost."""
    server.wait_ready()
    server.wait_idle()
    failovers = len(server.status()["failovers"])
    expected = CASE.run(server.url)
    streams = Streams(server, [CASE] * 4)
    streams.wait(1)
    server.kill(server.serving_group())
    bad = [
        post(server, "/generate", text=PROMPT, sampling_params={"temperature": -1}),
        post(server, "/generate", text=PROMPT, sampling_params={"max_new_tokens": 10**9}),
        post(server, "/generate", sampling_params={}),
        # Each of these would crash every scheduler that it reaches, or the frontend.
        post(server, "/generate", text=PROMPT, sampling_params={"regex": 5}),
        post(server, "/generate", text=PROMPT, sampling_params={"regex": 2**40}, stream=True),
        post(server, "/generate", text=[PROMPT, PROMPT], sampling_params={"regex": 10**30}),
        post(server, "/generate", text=PROMPT, sampling_params={"max_new_tokens": 5.5, "n": 2}),
        post(server, "/generate", text=PROMPT, rid="HEALTH_CHECK_mine"),
        post(server, "/v1/completions", model="m", prompt=PROMPT, max_tokens="many"),
        post(server, "/generate", text=PROMPT, lora_path="never-loaded"),
        httpx.post(f"{server.url}/generate", content=b"{not json", timeout=30),
    ]
    answers = streams.answers()
    assert [response.status_code // 100 for response in bad] == [4] * len(bad), [r.text[:200] for r in bad]
    assert [expected.difference(answer) for answer in answers] == [None] * 4
    assert any(answer.redirects for answer in answers)
    assert len(server.status()["failovers"]) == failovers + 1


@pytest.mark.alone
@pytest.mark.timeout(600)
def test_slowness_and_short_stops_cause_no_false_alarm(server: Server) -> None:
    """A starved machine, long prefills, and stops shorter than the grace period are not failures."""
    server.wait_ready()
    failovers, epochs = server.status()["failovers"], [group["epoch"] for group in server.status()["groups"]]
    hogs = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(8)]
    try:
        with ThreadPoolExecutor(8) as pool:
            cases = [
                native(f"long {i}", prompt=f"# {i}\n{LONG_PROMPT}", sampling={"max_new_tokens": 24}) for i in range(8)
            ]
            running = [pool.submit(case.run, server.url) for case in cases]
            for group in (0, 1, 0, 1):
                with little_cpu(server.pid(group, "rank"), stopped_s=0.05, running_s=600):
                    pass  # one stop
            answers = [one.result() for one in running]
    finally:
        for hog in hogs:
            hog.kill()
            hog.wait()
    assert [(answer.status, len(answer.token_ids[0]), answer.redirects) for answer in answers] == [(200, 24, 0)] * 8
    status = server.status()
    assert status["failovers"] == failovers and [group["epoch"] for group in status["groups"]] == epochs


def test_a_large_batch_is_returned_in_order(server: Server) -> None:
    """`server.large_batches` prepares more than 128 responses in portions."""
    server.wait_ready()
    prompts = [[100 + number, 200, 300] for number in range(150)]
    greedy = {"temperature": 0, "max_new_tokens": 2}
    for batch in ({"input_ids": prompts}, {"text": [f"{number}" for number in range(150)]}):
        whole = post(server, "/generate", **batch, sampling_params=greedy).json()
        ids = [answer["output_ids"] for answer in whole]
        assert len(ids) == 150 and all(len(each) == 2 for each in ids)
        ((name, values),) = batch.items()
        assert post(server, "/generate", **{name: values[77]}, sampling_params=greedy).json()["output_ids"] == ids[77]
        streamed: dict[int, list[int]] = {}
        for output in EventReader(post(server, "/generate", **batch, sampling_params=greedy, stream=True)):
            streamed[output["index"]] = output["output_ids"]
        assert [streamed[number] for number in range(150)] == ids
    several = post(server, "/generate", text="a", sampling_params={"n": 150, "max_new_tokens": 1}).json()
    assert len({answer["meta_info"]["id"] for answer in several}) == 150
    completion = post(server, "/v1/completions", model="m", prompt=["a", "b"], n=100, max_tokens=1).json()
    assert [choice["index"] for choice in completion["choices"]] == list(range(200))
    refused = post(server, "/generate", text=["a"] * 11, sampling_params={"n": 10_000})
    assert refused.status_code == 400 and "110000: the most for one request are 100000" in refused.text


@pytest.mark.timeout(600)
def test_a_restarted_frontend_finds_its_groups_running(server: Server) -> None:
    server.wait_ready()
    before = [group["pids"] for group in server.status()["groups"]]
    replace_frontend(server)
    assert [group["pids"] for group in server.status()["groups"]] == before, "groups did not outlive the frontend"
    assert CASE.run(server.url).status == 200


@pytest.mark.timeout(600)
def test_metrics_used_by_the_dashboard_and_alerts_are_exposed(server: Server) -> None:
    """Runs late, as a metric is exposed only once it was counted. test_shadow.py checks the shadow metrics."""
    server.wait_ready()
    assert CASE.run(server.url).status == 200
    missing = monitoring.missing(server.get("/metrics").text)
    assert [problem for problem in missing if "_shadow_" not in problem] == []


def replace_frontend(server: Server) -> None:
    frontend = server.frontend_pid()
    os.kill(frontend, signal.SIGKILL)
    server.wait(lambda s: s["uptime_s"] < 60 and all(g["state"] == "ready" for g in s["groups"]), "new frontend")
    server.wait_ready()


# ---- shutdown --------------------------------------------------------------------------------------------------------


@pytest.mark.timeout(600)
def test_nothing_leaks_after_ctrl_c(server: Server, leftovers: Leftovers) -> None:
    """Must be the last test of this server. test_failover.py checks the same after a kill of the launcher."""
    leftovers.check_end(server, signal.SIGINT)


def launch(log: Path, *flags: str, **variables: str) -> tuple[int, str]:
    """The exit status and the output of a server that is expected to exit by itself."""
    command = [sys.executable, "-m", "sglang_kevlar.launch_server", "--port", str(free_port()), *flags]
    with log.open("wb") as output:
        env = os.environ | variables
        process = warm.popen(command, stdout=output, stderr=subprocess.STDOUT, env=env, start_new_session=True)
        try:
            status = process.wait(240)
        finally:
            process.terminate()
    return status, log.read_text()


def test_a_rank_that_fails_to_start_logs_its_traceback(models: Path, tmp_path: Path) -> None:
    flags = "--model-path", str(models / "llama-f32"), "--worker-groups", "1", "--tp-size", "2"
    status, log = launch(tmp_path / "log", *flags, **{warm.BROKEN: "second_rank_fails_to_start"})
    assert status and "rank1 failed to start: AssertionError" in log
    assert ", in assert_first_rank\n" in log


@pytest.mark.timeout(600)
def test_an_unsupported_flag_is_refused_by_name(models: Path, tmp_path: Path) -> None:
    """test_config.py and test_support_matrix.py in test/unit cover all refused flags."""
    status, log = launch(tmp_path / "log", "--model-path", str(models / "llama-f32"), "--grpc-port", "5000")
    assert status == 78 and "--grpc-port 5000" in log, log[-2000:]


#: A short backoff, because a group that fails to start gets three attempts.
AT_ONCE = ("--restart-backoff", "0.1", "--restart-backoff-max", "0.1")


@pytest.mark.timeout(600)
def test_a_model_that_fails_to_load_aborts_startup(models: Path, tmp_path: Path) -> None:
    """With truncated weights, the launcher reports which group failed and why, and exits."""
    broken = tmp_path / "broken"
    broken.mkdir()
    for file in (models / "llama-f32").iterdir():
        data = file.read_bytes()
        (broken / file.name).write_bytes(data[: len(data) // 2] if file.suffix == ".safetensors" else data)
    status, log = launch(tmp_path / "log", "--model-path", str(broken), "--worker-groups", "1", *AT_ONCE)
    assert status != 0 and "failed to start" in log and "worker group" in log, log[-2000:]
