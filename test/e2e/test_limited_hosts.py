"""A lone replica keeps its streams and its KV through a kill, on hosts that lack something that this one has."""

from __future__ import annotations

import os
import signal
import socket
from pathlib import Path

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import kill
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import flush, run_all, wait_linked
from kevlar_testing.limited_hosts import command_prefix
from kevlar_testing.processes import alive
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.gate
slow = pytest.mark.slow

PROMPT_TOKENS = 900
CASES = [scored(PROMPT_TOKENS, 300, seed) for seed in (1, 2)]


def in_mount_namespace(script: str) -> list[str]:
    return ["unshare", "--mount", "sh", "-ec", f'{script}; exec "$@"', "sh"]


def lone_server(models: Path, tmp_path: Path, *flags: str, **options) -> Server:
    return Server(models / "llama-f32", tmp_path / "log", *flags, groups=1, **options)


def check_kill(server: Server, keeps_kv: bool = True) -> None:
    expected = run_all(server, CASES)
    flush(server)
    if keeps_kv and server.group(0)["shadow"]:
        wait_linked(server)
    streams = Streams(server, CASES)
    streams.wait(40)
    kill(server)
    answers = streams.answers()
    assert largest_difference(expected, answers) < LOGPROB_TOLERANCE
    assert [answer.redirects for answer in answers] == [1, 1]
    assert [answer.recomputed < PROMPT_TOKENS / 4 for answer in answers] == [keeps_kv] * 2
    assert ("crash, KV cache is reused" in server.log.read_text()) == keeps_kv


def test_without_pythons_wrappers_and_pidfds_and_with_gvisors_answers(models, tmp_path):
    with lone_server(models, tmp_path, "--next-epoch", "off", env={warm.BROKEN: "conda_in_gvisor"}) as server:
        check_kill(server)
        processes = server.descendants()
    log = server.log.read_text()
    assert (log.count("has no pidfds"), log.count("lacks MADV_REMOVE")) == (1, 1)
    eventually(lambda: not any(map(alive, processes)))


@slow
def test_under_gvisor_a_rank_kills_its_hung_store_and_not_itself(models, tmp_path):
    with lone_server(models, tmp_path, env={warm.BROKEN: "conda_in_gvisor"}) as server:
        rank, store = server.pid(0, "rank"), server.store_pid(0)
        os.kill(store, signal.SIGSTOP)
        eventually(lambda: server.store_pid(0) != store, 60)
        assert server.pid(0, "rank") == rank


@slow
def test_a_persistent_pool_works_under_gvisor(models, tmp_path):
    with lone_server(models, tmp_path, "--keep-kv", "on", env={warm.BROKEN: "conda_in_gvisor"}) as server:
        check_kill(server)


@slow
@pytest.mark.parametrize(
    ("host", "line"), [("no_memfds", "refuses memfd_create"), ("unreachable_stores", "store has not attached")]
)
def test_a_host_without_stores_costs_only_the_kv_and_the_log_says_why(models, tmp_path, host, line):
    with lone_server(models, tmp_path, env={warm.BROKEN: host}) as server:
        check_kill(server, keeps_kv=False)
    assert line in server.log.read_text()


@slow
def test_no_process_raises_its_oom_score_where_all_are_killed_together(models, tmp_path):
    if os.getuid():
        pytest.skip("mounting needs root")
    mock_cgroup = (
        "for at in $(findmnt -n -t cgroup2 -o TARGET); do mount -t tmpfs none $at; echo 1 >$at/memory.oom.group; done"
    )
    with lone_server(models, tmp_path, prefix=in_mount_namespace(mock_cgroup)) as server:
        check_kill(server)
        pids = {server.pid(0, "rank"), server.store_pid(0), os.getpid(), server.frontend_pid()}
        assert len({Path(f"/proc/{pid}/oom_score_adj").read_text() for pid in pids}) == 1


@slow
def test_with_a_seccomp_profile_that_forbids_pidfds_and_a_batch_jobs_tmpdir(models, tmp_path_factory, tmp_path):
    temporary = Path(f"{tmp_path_factory.mktemp('job')}/".ljust(69, "x"))
    temporary.mkdir()
    with lone_server(models, tmp_path, prefix=command_prefix("old_docker"), env={"TMPDIR": str(temporary)}) as server:
        check_kill(server)


@slow
def test_as_a_user_without_a_name_or_a_home_on_a_read_only_root_with_a_noexec_tmpdir(models, tmp_path):
    if os.getuid():
        pytest.skip("mounting needs root")
    readable_model = f"cp -r --no-preserve=mode {models}/llama-f32 /var/tmp"
    prefix = in_mount_namespace(f"mount -t tmpfs -o noexec none /var/tmp; {readable_model}; mount -o remount,bind,ro /")
    prefix += ["setpriv", "--reuid=54321", "--regid=54321", "--clear-groups", "env", "--ignore-environment"]
    prefix += ["HOME=/nonexistent", "TMPDIR=/var/tmp", "PATH=/usr/bin:/bin", "OMP_NUM_THREADS=1"]
    with lone_server(Path("/var/tmp"), tmp_path, prefix=prefix) as server:
        check_kill(server)


@slow
def test_nothing_is_sent_to_the_proxy_of_the_environment(models, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        variables = dict.fromkeys(("http_proxy", "HTTP_PROXY", "all_proxy"), url) | {"no_proxy": "", "NO_PROXY": ""}
        with lone_server(models, tmp_path, cold=True, env=variables) as server:
            check_kill(server)
        proxy.setblocking(False)
        with pytest.raises(BlockingIOError):
            proxy.accept()


@slow
def test_without_subreapers_starts_are_cold(models, tmp_path):
    with lone_server(models, tmp_path, "--next-epoch", "off", prefix=command_prefix("no_subreapers")) as server:
        check_kill(server)
    assert server.log.read_text().count("adopt orphans") == 1
