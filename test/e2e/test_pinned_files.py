"""Every process of a launch uses the same tokenizer, template and configuration, whatever happens to the folder."""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import signal
import struct
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import Case
from kevlar_testing.e2e.raised_faults import IN_SAMPLER, NEW_TOKENS, RaisedFaults
from kevlar_testing.e2e.server import START_TIMEOUT, Server
from kevlar_testing.e2e.single_group import kill
from kevlar_testing.e2e.token_requests import request, tokens, update
from kevlar_testing.model_edits import edit_json, fine_tune, swap_tokens
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

FLAGS = ("--audit-share", "0", "--sleep-on-idle")
NO_STANDBY = ("--next-epoch", "off")
MESSAGES = [{"role": "user", "content": "Tell me a story."}]
CHAT = Case("chat", "/v1/chat/completions", {"messages": MESSAGES, "max_tokens": 16, "temperature": 0})
REFUSAL = "come with another tokenizer"
_IN_OPEN = 0x20


@pytest.fixture
def model(models: Path, tmp_path: Path) -> Path:
    """A symbolic link to a copy of the model."""
    (tmp_path / "model").symlink_to(shutil.copytree(models / "llama-f32", tmp_path / "first"))
    return tmp_path / "model"


@pytest.fixture
def faults(tmp_path: Path) -> RaisedFaults:
    return RaisedFaults(tmp_path / "faults")


def point(link: Path, folder: Path) -> None:
    link.with_name("next").symlink_to(folder)
    link.with_name("next").replace(link)


def release_another_vocabulary(model: Path) -> None:
    second = shutil.copytree(model, model.with_name("second"))
    fine_tune(second)
    swap_tokens(second)
    point(model, second)


@contextlib.contextmanager
def opened_files(folder: Path) -> Iterator[set[str]]:
    """After the block, the set has the names of the folder's files that any process has opened, also in native code."""
    libc, names = ctypes.CDLL(None), set[str]()
    with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as watch:
        assert libc.inotify_add_watch(watch.fileno(), bytes(folder), _IN_OPEN) > 0
        yield names
        while events := watch.read(1 << 20):
            while events:
                end = 16 + struct.unpack_from("iIII", events)[3]
                names.add(events[16:end].rstrip(b"\0").decode())
                events = events[end:]
    names.discard("")  # the folder itself


def chat(server: Server) -> list[str]:
    answer = CHAT.run(server.url)
    assert answer.status == 200, answer.error
    return answer.texts


def as_clients_see_it(server: Server) -> tuple[str, ...]:
    info, settings = server.get("/model_info").json(), server.get("/server_info").json()
    name = server.get("/v1/models").json()["data"][0]["id"]
    return info["model_path"], info["tokenizer_path"], settings["model_path"], name


def wait_for_recovery(server: Server, method: str) -> None:
    status = server.wait(lambda status: status["failovers"] and status["failovers"][-1]["recovery"], "a recovery")
    assert status["failovers"][-1]["recovery"]["method"] == method, server.log_end()


def reset(server: Server, faults: RaisedFaults) -> None:
    faults.plant(IN_SAMPLER)
    assert request(tokens(200, 1), NEW_TOKENS).run(server.url).redirects == 1
    wait_for_recovery(server, "reset")


def restart_frontend(server: Server) -> None:
    os.kill(pid := server.frontend_pid(), signal.SIGKILL)
    eventually(lambda: f"frontend (pid {pid})" in server.log.read_text(), START_TIMEOUT)
    server.wait_ready()


def test_restarted_processes_open_only_the_weights(model: Path, faults: RaisedFaults, tmp_path: Path) -> None:
    with Server(model, tmp_path / "log", *FLAGS, *NO_STANDBY, groups=1, env=faults.environment) as server:
        expected = chat(server)
        with opened_files(model) as opened:
            reset(server, faults)
            assert chat(server) == expected
            for process in ("rank", "supervisor"):
                kill(server, process)
                assert chat(server) == expected
            restart_frontend(server)
            assert chat(server) == expected
        assert opened == {"model.safetensors"}
        assert as_clients_see_it(server) == (str(model),) * 4


def test_a_warm_standby_and_a_standby_frontend_use_the_launchs_files(model: Path, tmp_path: Path) -> None:
    template = Path(shutil.copy(model / "chat_template.jinja", tmp_path / "own.jinja"))
    with Server(model, tmp_path / "log", *FLAGS, "--chat-template", str(template), groups=1) as server:
        expected = chat(server)
        for file in (template, *model.glob("*.j*")):
            file.write_text("spoiled")
        with opened_files(model) as opened:
            for _ in range(2):  # the second standby starts after the change
                server.wait(lambda status: status["groups"][0]["next_epoch"] == "ready", "a warm standby")
                kill(server)
                wait_for_recovery(server, "standby")
                restart_frontend(server)
                assert chat(server) == expected
        assert opened <= {"model.safetensors"}
        assert not server.group(0)["weights_replaced"]


def test_a_link_moves_to_another_vocabulary(model: Path, faults: RaisedFaults, tmp_path: Path) -> None:
    with Server(model, tmp_path / "log", *FLAGS, *NO_STANDBY, groups=1, env=faults.environment) as server:
        expected = chat(server)
        release_another_vocabulary(model)
        reset(server, faults)
        assert chat(server) == expected
        server.kill(0)
        server.wait(lambda status: REFUSAL in str(status["groups"][0]), "the refusal")
        assert server.get("/ready").status_code == 503
        point(model, tmp_path / "first")
        server.wait_ready()
        assert chat(server) == expected


def test_a_server_that_cannot_use_the_new_files_exits_during_a_long_backoff(model: Path, tmp_path: Path) -> None:
    backoff = ("--restart-backoff", "3600", "--restart-backoff-max", "3600")
    with Server(model, tmp_path / "log", *FLAGS, *NO_STANDBY, *backoff, groups=1) as server:
        release_another_vocabulary(model)
        httpx.post(f"{server.url}/kevlar/groups/0/restart", timeout=START_TIMEOUT)
        assert server.process.wait(START_TIMEOUT) == 1, server.log_end()
        last_words = server.log.read_text().partition("only a new launch can use the model's files")[2]
        assert REFUSAL in last_words


def test_a_trainer_updates_from_the_launchs_folder_with_other_settings(model: Path, tmp_path: Path) -> None:
    with Server(model, tmp_path / "log", *FLAGS, *NO_STANDBY, groups=1) as server:
        fine_tune(model)
        edit_json(model / "generation_config.json", temperature=0.3)
        update(server, model)
        expected = chat(server)
        kill(server)
        assert chat(server) == expected


def test_processes_restart_after_the_folder_is_deleted(model: Path, tmp_path: Path) -> None:
    with Server(model, tmp_path / "log", *FLAGS) as server:
        expected = chat(server)
        shutil.rmtree(model.resolve())
        kill(server)
        restart_frontend(server)
        server.kill(1)
        assert chat(server) == expected
        assert as_clients_see_it(server) == (str(model),) * 4
