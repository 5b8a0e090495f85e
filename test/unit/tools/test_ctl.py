"""`sglang_kevlar.ctl` against a fake server."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from sglang_kevlar.ctl import tables
from sglang_kevlar.ctl.maintenance import Maintenance
from sglang_kevlar.ctl.server import AuthenticationError, CommandError, Server, UnreachableError

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")


class Fake:
    """Groups drain at once, or never (``stuck``), and are ready again ``polls`` status polls after a restart."""

    def __init__(self) -> None:
        self.groups = [self.group(0), self.group(1)]
        self.keys: tuple[str, str] | None = None
        self.asked: list[str] = []
        self.stuck: set[int] = set()
        #: groups whose drain is forgotten, as after a frontend restart; groups that crash while they drain
        self.forgets: set[int] = set()
        self.dies: set[int] = set()
        #: groups that never become ready again
        self.lost: set[int] = set()
        self.back: dict[int, int] = {}
        self.answer: bytes | None = None
        #: the state of a weight update in each successive status
        self.updates: list[dict[str, Any] | None] = []
        self.bodies: list[Any] = []
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), self._handler())
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self._thread.start()

    @staticmethod
    def group(number: int) -> dict[str, Any]:
        pids = {"supervisor": 10 + number, "ranks": [20 + number], "detokenizer": 30 + number}
        shadow = {"to": 1 - number, "lag_tokens": 14}
        return {
            "id": number, "name": str(number), "role": "active", "state": "ready", "epoch": 1, "pids": pids,
            "running": 3, "queued": 2, "shadow": shadow, "weight_version": "default", "host": "h", "link": "local",
            "cause": "", "grace_left_s": None,
        }  # fmt: skip

    def status(self) -> dict[str, Any]:
        for number, polls in list(self.back.items()):
            self.back[number] = polls - 1
            if polls <= 0:
                del self.back[number]
                self.groups[number].update(state="ready", epoch=self.groups[number]["epoch"] + 1)
        stall = {"p50": 12.3456, "max": 50.0}
        failover = {"at": "2026-11-27T00:00:00", "group": 0, "cause": "rank0 exited", "detect_ms": 0.4}
        failover |= {"redirected": 2, "recomputed_tokens": 28, "restored_tokens": 999, "stall_ms": stall}
        known = {"version": "1", "upstream": "2", "uptime_s": 5.0, "held": 0}
        update = self.updates.pop(0) if len(self.updates) > 1 else [*self.updates, None][0]
        return {**known, "groups": self.groups, "failovers": [failover], "weights": update}

    def act(self, path: str) -> tuple[int, Any]:
        self.asked.append(path)
        if path == "/kevlar/weights":
            return 202, {}
        _, _, _, number, action = path.partition("?")[0].split("/")
        group = self.groups[int(number)]
        if action == "drain":
            left = 1 if int(number) in self.stuck else 0
            group.update(state="draining", running=left, grace_left_s=None if int(number) in self.forgets else 0.0)
            if int(number) in self.dies:
                group.update(state="down")
        elif action == "undrain":
            stays_outdated = group.get("weights_outdated") and group.get("grace_left_s") is not None
            group.update(state="ready", grace_left_s=None, weights_outdated=stays_outdated)
        elif group["state"] == "down":
            return 409, {"error": {"message": "it is down", "code": 409}}
        else:
            group.update(state="starting", running=0, grace_left_s=None)
            if int(number) not in self.lost:
                self.back[int(number)] = 3
        return 202, {"group": int(number), "action": action}

    def _handler(self) -> type[BaseHTTPRequestHandler]:
        fake = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self._answer(200, fake.status() if self.path == "/kevlar/status" else None)

            def do_POST(self) -> None:
                if size := int(self.headers["Content-Length"] or 0):
                    fake.bodies.append(json.loads(self.rfile.read(size)))
                self._answer(*fake.act(self.path)) if self._allowed(admin=True) else self._answer(401, {})

            def _allowed(self, admin: bool) -> bool:
                wanted = None if fake.keys is None else f"Bearer {fake.keys[admin]}"
                return wanted is None or self.headers["Authorization"] == wanted

            def _answer(self, status: int, body: Any) -> None:
                if self.command == "GET" and not self._allowed(admin=False):
                    status, body = 401, {"error": "Unauthorized"}
                data = json.dumps(body).encode() if fake.answer is None else fake.answer
                self.send_response(status)
                self.send_header("Content-Length", str(len(data)))
                self.end_headers()
                self.wfile.write(data)

            def log_message(self, *_: Any) -> None:
                pass

        return Handler

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


@pytest.fixture
def fake() -> Iterator[Fake]:
    made = Fake()
    try:
        yield made
    finally:
        made.close()


def ctl(fake: Fake | str, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    url = fake if isinstance(fake, str) else fake.url
    command = [sys.executable, "-m", "sglang_kevlar.ctl", words[0], "--url", url, *words[1:]]
    return subprocess.run(command, capture_output=True, text=True, timeout=50, env={**os.environ, **environment})


def moves(fake: Fake, lines_logged: list[str], timeout: float = 5.0, force: bool = False) -> Maintenance:
    """A `Maintenance` object that runs in virtual time."""
    now = [0.0]

    def sleep(seconds: float) -> None:
        now[0] += seconds

    return Maintenance(Server(fake.url, None, None), lines_logged.append, 1.0, timeout, force, lambda: now[0], sleep)


def test_status_and_failovers_print_tables_and_json(fake: Fake) -> None:
    fake.groups[1].update(state="draining", grace_left_s=3.2, cause="an \x1b[31mescape")
    shown = ctl(fake, "status")
    assert shown.returncode == 0, shown.stderr
    lines = shown.stdout.splitlines()
    assert lines[2].split()[:5] == ["GROUP", "ROLE", "STATE", "EPOCH", "PIDS"]
    assert "10 20 30" in lines[3] and "14 tok" in lines[3]
    assert "draining (migrates in 3 s)" in lines[4]
    assert "an ?[31mescape" in shown.stdout and "\x1b" not in shown.stdout
    assert json.loads(ctl(fake, "status", "--json").stdout)["groups"] == fake.groups
    failovers = tables.format_failovers(fake.status()["failovers"])
    assert "rank0 exited" in failovers and "12.3 ms" in failovers and "50.0 ms" in failovers
    head, row = tables.format_failovers([{"refused": 5, "aborted": 7}]).splitlines()
    assert (row[head.index("LOST")], row[head.index("ABORTED")]) == ("5", "7")
    assert tables.format_failovers([]) == "none"


@pytest.mark.parametrize(("other", "differs"), [("sglang 0.5.23", True), ("", False), (None, False)])
def test_status_compares_only_known_versions(fake: Fake, other: str | None, differs: bool) -> None:
    fake.groups[0]["version"], fake.groups[1]["version"] = "sglang 1.0.1", other
    assert ("different versions" in tables.format_groups(fake.status())) == differs


def test_a_closed_pipe_ends_the_command_without_a_traceback(fake: Fake) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "sglang_kevlar.ctl", "status", "--url", fake.url]
    with open(writer, "w") as pipe:
        ended = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, text=True, timeout=50)
    assert (ended.returncode, ended.stderr) == (141, "")


def test_status_shows_which_relayed_streams_resume(fake: Fake) -> None:
    coverage = {"/v1/responses": {"text": "resumes", "tools": "replay", "schema": "resumes"}}
    *_, row, note = tables.format_groups(fake.status() | {"relay_resume": coverage}).splitlines()
    assert row.split() == ["/v1/responses", "resumes", "replay", "resumes"] and note.startswith("replay: ")


def test_restart_all_restarts_one_group_at_a_time(fake: Fake) -> None:
    lines_logged: list[str] = []
    done = moves(fake, lines_logged).restart_all()
    assert [(each["group"], each["epoch"]) for each in done] == [(0, 2), (1, 2)]
    drain = "/kevlar/groups/{}/drain?grace=1.0"
    assert fake.asked == [
        drain.format(0), "/kevlar/groups/0/restart", drain.format(1), "/kevlar/groups/1/restart"
    ]  # fmt: skip
    assert any("group 1: ready, epoch 2" in line for line in lines_logged)


def test_a_rolling_restart_stops_at_the_first_group_that_stays_down(fake: Fake) -> None:
    fake.lost.add(0)
    with pytest.raises(CommandError, match=r"group 0 is not ready after 5 s.*restarted: 0 of 2; skipped: 1"):
        moves(fake, []).restart_all()
    assert all("groups/0" in path for path in fake.asked)


def test_a_group_that_hangs_at_startup_is_restarted_without_draining(fake: Fake) -> None:
    fake.groups[0]["state"] = "down"
    fake.groups[1].update(state="starting", running=0)
    assert moves(fake, []).restart(1)["epoch"] == 2
    assert fake.asked == ["/kevlar/groups/1/restart"]


def test_a_restart_whose_drain_times_out_undrains_the_group(fake: Fake) -> None:
    fake.stuck.add(0)
    with pytest.raises(CommandError, match="1 requests are still running"):
        moves(fake, []).restart(0)
    assert fake.asked[-1] == "/kevlar/groups/0/undrain" and fake.groups[0]["state"] == "ready"
    assert moves(fake, [], force=True).restart(0)["epoch"] == 2, "--force does not restart it"


def test_a_group_that_crashes_while_draining_is_undrained(fake: Fake) -> None:
    fake.dies.add(0)
    with pytest.raises(CommandError, match="it is down"):
        moves(fake, []).restart(0)
    assert fake.asked[-1] == "/kevlar/groups/0/undrain"


@pytest.mark.parametrize("act", ["drain", "restart"])
def test_a_drain_that_the_frontend_forgot_is_an_error(fake: Fake, act: str) -> None:
    fake.forgets.add(0)
    with pytest.raises(CommandError, match="group 0 is no longer draining"):
        getattr(moves(fake, []), act)(0)
    assert "/kevlar/groups/0/restart" not in fake.asked


def test_draining_the_last_serving_group_requires_force(fake: Fake) -> None:
    fake.groups[1]["state"] = "down"
    for act in (moves(fake, []).restart, moves(fake, []).drain):
        with pytest.raises(CommandError, match="no group other than 0 is serving"):
            act(0)
    with pytest.raises(CommandError, match="group 1 is down"):
        moves(fake, []).restart(1)
    assert not fake.asked
    moves(fake, [], force=True).drain(0)
    assert fake.groups[0]["state"] == "draining"


def test_drain_and_undrain(fake: Fake) -> None:
    drained = ctl(fake, "drain", "1", "--grace", "0", "--json")
    assert drained.returncode == 0 and json.loads(drained.stdout) == {"group": 1, "action": "drain"}
    assert "draining, 0 requests running" in drained.stderr
    assert ctl(fake, "undrain", "1").returncode == 0
    assert fake.asked == ["/kevlar/groups/1/drain?grace=0.0", "/kevlar/groups/1/undrain"]
    unknown = ctl(fake.url.removeprefix("http://"), "drain", "7")
    assert unknown.returncode == 1 and "there is no group 7; known groups: 0, 1" in unknown.stderr


def test_undrain_says_that_a_worker_stays_outdated_and_readmits_it_the_next_time(fake: Fake) -> None:
    fake.groups[0].update(state="draining", grace_left_s=0.0, weights_outdated=True, cause="it serves /old")
    with pytest.raises(CommandError, match="is outdated: it serves /old"):
        moves(fake, []).undrain(0)
    moves(fake, []).undrain(0)
    assert not fake.groups[0]["weights_outdated"]


def test_each_command_has_its_own_default_grace_period(fake: Fake) -> None:
    fake.updates = [update("done")]
    assert ctl(fake, "drain", "1").returncode == 0
    assert ctl(fake, "weights", ".").returncode == 0
    assert fake.asked[0] == "/kevlar/groups/1/drain?grace=60.0"
    assert (fake.bodies[0]["grace"], fake.bodies[0]["model_path"]) == (600.0, os.getcwd())


def test_a_server_without_an_admin_key_names_the_remedy_for_its_403(fake: Fake) -> None:
    refusal = "Admin routes are off: this server has no admin key. Start the server with --admin-api-key KEY."
    fake.act = lambda path: (403, {"error": refusal})
    with pytest.raises(AuthenticationError, match=refusal):
        Server(fake.url, None, None).maintain(0, "undrain")


def test_each_kind_of_error_has_its_own_exit_status(fake: Fake) -> None:
    fake.keys = ("user", "admin")
    refused = ctl(fake, "status")
    assert refused.returncode == 4 and "key is missing or wrong" in refused.stderr
    environment = {"SGLANG_KEVLAR_API_KEY": "user", "SGLANG_KEVLAR_ADMIN_API_KEY": "admin"}
    assert ctl(fake, "undrain", "0", **environment).returncode == 0
    assert ctl(fake, "undrain", "0", SGLANG_KEVLAR_API_KEY="user").returncode == 4
    fake.keys = None
    assert ctl(fake, "drain", "-1").returncode == 2
    assert "--grace: invalid seconds value: 'soon'" in ctl(fake, "drain", "1", "--grace", "soon").stderr
    assert ctl(fake, "restart").returncode == 2
    fake.groups[0]["state"] = "down"
    with pytest.raises(CommandError, match="it is down"):
        Server(fake.url, None, None).maintain(0, "restart")
    for answer in (b"<html>", b"[1]", b'{"groups": 1}'):
        fake.answer = answer
        with pytest.raises(UnreachableError, match="not from an SGLang-Kevlar server"):
            Server(fake.url, None, None).status()


@pytest.mark.parametrize(
    "url",
    ["http://127.0.0.1:{port}", "http://no.such.host.invalid", "nonsense", "http://[::", "http://localhost:abc", ""],
)
def test_an_unreachable_server_is_reported(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    numeric_only = partial(socket.getaddrinfo, flags=socket.AI_NUMERICHOST)
    monkeypatch.setattr(socket, "getaddrinfo", numeric_only)
    with socket.socket() as not_listening, pytest.raises(UnreachableError) as caught:
        not_listening.bind(("127.0.0.1", 0))
        Server(url.format(port=not_listening.getsockname()[1]), None, None, timeout=5).status()
    assert not isinstance(caught.value, AuthenticationError) and caught.value.exit_status == 3


def test_a_restart_survives_a_temporarily_unreachable_frontend(fake: Fake) -> None:
    """The frontend restarts while the command waits for a group."""
    real, away = Server.status, [0]

    class Away(Server):
        def status(self) -> dict[str, Any]:
            if len(fake.asked) == 2 and away[0] < 5:
                away[0] += 1
                raise UnreachableError("away")
            return real(self)

    made = moves(fake, [])
    made.server = Away(fake.url, None, None)
    assert made.restart(0)["epoch"] == 2 and away[0] == 5


def update(state: str, **changes: Any) -> dict[str, Any]:
    groups = {"groups_done": [], "groups_left": [0, 1], "requests_left": 3, "model_path": "/new"}
    return {"state": state, "error": None, "doing": "", "seconds": 1.25, **groups} | changes


def test_weights_waits_for_the_rolling_update(fake: Fake) -> None:
    taken = update("running", doing="worker group 0: loads the weights")
    fake.updates = [taken, taken, update("running", doing="worker group 1: its requests end", groups_left=[1])]
    fake.updates.append(update("done"))
    lines_logged: list[str] = []
    assert moves(fake, lines_logged).roll_weights("/new", "two", None)["seconds"] == 1.25
    assert fake.bodies == [{"model_path": "/new", "weight_version": "two", "load_format": None, "grace": 1.0}]
    assert lines_logged == [
        "worker group 0: loads the weights; still to update: group 0, group 1; requests on the old weights: 3",
        "worker group 1: its requests end; still to update: group 1; requests on the old weights: 3",
    ]
    done = ctl(fake, "weights", "/new")
    assert (done.returncode, done.stdout) == (0, "all groups have the weights of /new, after 1.2 s\n")


def test_weights_reports_a_failed_or_stalled_update(fake: Fake) -> None:
    fake.updates = [update("failed", error="worker group 0: not found")]
    failed = ctl(fake, "weights", "/new")
    assert failed.returncode == 1 and "no group has the new weights: worker group 0: not found" in failed.stderr
    assert "/new does not exist here" in failed.stderr
    assert "rolling update: failed, 1" in ctl(fake, "status").stdout
    fake.updates = [None]
    with pytest.raises(CommandError, match="restarted during the update"):
        moves(fake, []).roll_weights("/new", None, None)
    fake.updates = [update("running", doing="waits")]
    with pytest.raises(CommandError, match="no progress for 6 s: waits"):
        moves(fake, []).roll_weights("/new", None, None)


def test_sizing_runs_shadow_sizing(tmp_path: Any) -> None:
    config = {"num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "hidden_size": 64}
    (tmp_path / "config.json").write_text(json.dumps(config))
    command = [sys.executable, "-m", "sglang_kevlar.ctl", "sizing", "--model-path", str(tmp_path)]
    shown = subprocess.run(command, capture_output=True, text=True, timeout=50)
    assert shown.returncode == 0 and "--shadow-memory is per rank" in shown.stdout


def test_ctl_does_not_need_sglang() -> None:
    command = [sys.executable, PROGRAMS / "print_imported_modules.py", "sglang_kevlar.ctl.__main__"]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=50)
    assert not {"torch", "sglang"} & set(done.stdout.split())


def test_the_list_of_failovers_ends_with_the_last_stall() -> None:
    stall = {"at": "2026-01-02T03:04:05Z", "group": 1, "meanwhile": "the replica ran prefills for 14.7 s"}
    assert tables.format_last_stall({"standstills": []}) == ""
    assert tables.format_last_stall({"standstills": [stall]}).endswith("group 1: the replica ran prefills for 14.7 s")


def test_restart_does_not_claim_to_restart_an_external_worker(fake: Fake) -> None:
    fake.groups[1]["link"] = "http"
    done = ctl(fake, "restart", "--all")
    assert done.returncode == 0 and done.stdout.startswith("restarted: 0\nonly migrated the requests of: 1. ")
    fake.groups[1]["state"] = "down"
    assert "is down and the router cannot restart an external worker" in ctl(fake, "restart", "1").stderr


@pytest.mark.parametrize("running", [0, 1])
def test_a_drained_group_is_shown_as_migrating_only_while_it_has_requests(fake: Fake, running: int) -> None:
    fake.groups[0].update(state="draining", grace_left_s=0.0, running=running)
    assert ("(migrating)" in ctl(fake, "status").stdout) == bool(running)
