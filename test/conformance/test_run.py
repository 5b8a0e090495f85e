"""The conformance runner reaches the right verdicts against a mock server. The fault command creates a file."""

from __future__ import annotations

import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import run
from run import Suite, rounds, rows, table

from kevlar_testing.conformance.features import Feature
from kevlar_testing.conformance.verdict import Verdict
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.gate

TOKENS = 40
#: A response with a fault ahead waits for it at this token, which is after the `at` of every test.
WAITS_AT = 15
#: far longer than a pause of pytest
HANG_S = 5.0


class Counting(BaseHTTPRequestHandler):
    """Streams consecutive numbers. Once the fault file exists, it acts out the request's ``behaviour``.

    The two baseline responses are fast. Later responses wait for the fault, and last long after it. A `fast` response
    never waits: the file `ended` says that its client has read it.
    """

    fault: Path
    asked: Counter[str]

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if (behaviour := body.get("behaviour")) is None:
            return self.send_error(400)
        self.asked[behaviour] += 1
        if behaviour == "skip" and self.asked[behaviour] == 2:
            return self.send_error(503)  # a failed second baseline must not excuse the changed tokens
        is_disturbed = behaviour != "fast" and self.asked[behaviour] > 2
        self.send_response(200)
        self.end_headers()
        if behaviour == "late" and is_disturbed:
            time.sleep(0.3)
            self.fault.with_name("begun").touch()
        ids = []
        for token in range(TOKENS):
            ids.append(token)
            if is_disturbed and token == WAITS_AT:
                eventually(self.fault.exists)
            if self.fault.exists():
                match behaviour:
                    case "cut":
                        return
                    case "silent":
                        self._event({"error": {"message": "lost"}})
                        break
                    case "refuse":
                        return self._event({"error": {"message": "lost"}})
                    case "hang":
                        return self._wait_until_client_closes()
                    case "skip":
                        ids[-1] = -token
            meta = {"finish_reason": None, "prompt_tokens": 1, "completion_tokens": len(ids)}
            meta["finish_reason"] = "length" if len(ids) == TOKENS else None
            self._event({"text": "." * len(ids), "output_ids": ids, "meta_info": meta})
            time.sleep(0.03 if is_disturbed else 0.001)
        if behaviour == "fast" and self.asked[behaviour] > 2:
            self.fault.with_name("sent").touch()
        self.wfile.write(b"data: [DONE]\n\n")

    def _wait_until_client_closes(self) -> None:
        self.rfile.read()

    def _event(self, event: dict[str, Any]) -> None:
        self.wfile.write(f"data: {json.dumps(event)}\n\n".encode())

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    ask = run.ask

    def ask_and_report(url: str, endpoint: str, body: dict[str, Any], *others: Any) -> Any:
        answer = ask(url, endpoint, body, *others)
        if body.get("behaviour") == "fast" and (sent := tmp_path / "sent").exists():
            sent.rename(tmp_path / "ended")
        return answer

    monkeypatch.setattr(run, "ask", ask_and_report)
    server = ThreadingHTTPServer(
        ("127.0.0.1", 0), type("Server", (Counting,), {"fault": tmp_path / "fault", "asked": Counter()})
    )
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()
    thread.join()


def after_fast_response(folder: Path) -> str:
    """A shell command that returns once the client has read a `fast` response."""
    return f"until rm {folder}/ended; do sleep 0.02; done"


def test_each_server_behaviour_gets_its_verdict(url: str, tmp_path: Path) -> None:
    wanted = {
        "go on": Verdict.EXACT,
        "cut": Verdict.CUT,
        "silent": Verdict.SILENT,
        "refuse": Verdict.REFUSED,
        "hang": Verdict.HUNG,
        "skip": Verdict.DIFFERENT,
    }
    features = [Feature(name, "/generate", {"behaviour": name, "stream": True}) for name in wanted]
    features += [Feature("unknown", "/generate", {"stream": True})]
    log = tmp_path / "log"
    suite = Suite(
        url,
        fault=f'echo "$KEVLAR_FAULT_FEATURE" >> {log}; touch {tmp_path}/fault',
        recover=f"rm -f {tmp_path}/fault",
        at=3,
        hang=HANG_S,
    )
    results = list(suite.run(features))
    assert {r.feature.name: r.verdict for r in results} == {**wanted, "unknown": Verdict.UNSUPPORTED}
    assert log.read_text().splitlines() == [feature.id for feature in features[:-1]]
    cells = rows([result.summary() for result in results])
    assert cells[1][:4] == ["/generate", "stream", "cut", "cut"]
    assert table(["a", "b"], [["x|y", "z"]]) == "| a | b |\n| --- | --- |\n| x\\|y | z |"


def test_a_fault_that_comes_too_late_is_repeated_and_then_reported(url: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    suite = Suite(url, fault=f"{after_fast_response(tmp_path)}; echo x >> {log}", recover=None, at=8, hang=HANG_S)
    (result,) = suite.run([Feature("fast", "/generate", {"behaviour": "fast", "stream": True})])
    assert result.verdict == Verdict.NOT_HIT
    assert len(log.read_text().split()) == 4


def test_failing_fault_and_recover_commands_are_reported(url: str) -> None:
    suite = Suite(url, fault="echo nothing runs; exit 3", recover=None, at=3, hang=HANG_S)
    (result,) = suite.run([Feature("fast", "/generate", {"behaviour": "fast", "stream": True})])
    assert result.verdict == Verdict.NOT_HIT
    assert "status 3: nothing runs" in result.detail
    with pytest.raises(RuntimeError, match="did not recover"):
        Suite(url, fault="true", recover="false", at=3, hang=HANG_S).recover()


def test_a_request_that_finishes_before_a_shared_fault_is_rerun_alone(url: str, tmp_path: Path) -> None:
    """Only the request that finished too early gets another fault."""
    names = ["go on", "cut", "skip"]
    features = [Feature(name, "/generate", {"behaviour": name, "stream": True}) for name in names]
    features.insert(1, Feature("fast", "/generate", {"behaviour": "fast", "stream": True}))
    log = tmp_path / "log"
    delay = f'case "$KEVLAR_FAULT_FEATURE" in *fast*) {after_fast_response(tmp_path)};; esac'
    fault = f'echo "$KEVLAR_FAULT_REQUESTS" >> {log}; {delay}; touch {tmp_path}/fault'
    suite = Suite(url, fault, recover=f"rm -f {tmp_path}/fault", at=3, hang=HANG_S, together=3)
    verdicts = {result.feature.name: result.verdict for result in suite.run(features)}
    assert verdicts == {
        "go on": Verdict.EXACT,
        "cut": Verdict.CUT,
        "skip": Verdict.DIFFERENT,
        "fast": Verdict.NOT_HIT,
    }
    assert log.read_text().split()[:2] == ["3", "1"]


def test_a_fault_waits_until_all_streams_have_begun(url: str, tmp_path: Path) -> None:
    features = [Feature(name, "/generate", {"behaviour": name, "stream": True}) for name in ("go on", "late")]
    log = tmp_path / "log"
    fault = f'test -e {tmp_path}/begun && echo "$KEVLAR_FAULT_REQUESTS" >> {log}; touch {tmp_path}/fault'
    suite = Suite(url, fault, recover=None, at=12, hang=HANG_S, together=2)
    assert [result.verdict for result in suite.run(features)] == [Verdict.EXACT] * 2
    assert log.read_text().split() == ["2"]


def test_only_requests_likely_on_one_worker_share_a_fault() -> None:
    def feature(endpoint: str, **body: object) -> Feature:
        return Feature("f", endpoint, body)

    native, lora, chat = feature("/generate"), feature("/generate", lora_path="a"), feature("/v1/chat/completions")
    listed = [native, native, native, lora, chat, feature("/generate", stream=True), native]
    assert [len(group) for group in rounds(listed, 2)] == [2, 1, 1, 1, 1, 1]
    assert [len(group) for group in rounds(listed, 1)] == [1] * 7
