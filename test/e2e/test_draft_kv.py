"""A persistent KV pool and KV cache replication with speculative decoding, for the target and the draft model."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.migrations import check_moved
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import PERSISTENT, kill
from kevlar_testing.e2e.single_group import check as check_alone
from kevlar_testing.e2e.speculation import ALGORITHMS, command_line
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import CHECKS, RECOMPUTED, flush, request, tokens

#: With EAGLE, a page's hash also covers the token that follows the page. So one more page is recomputed.
MOST = 2


def check_drafts(server: Server) -> None:
    """As many draft tokens are accepted after the rank's crash as before, because the draft model's KV persists,
    too."""
    case = request(tokens(700, 1), 250)

    def accepted(kill_at_tokens: int | None = None) -> int:
        streams = Streams(server, [case])
        if kill_at_tokens is not None:
            streams.wait(kill_at_tokens)
            kill(server)
        [answer] = streams.answers()
        assert answer.redirects == (kill_at_tokens is not None)
        return int(streams.last_events()[0]["meta_info"]["spec_num_correct_drafts"])

    expected = accepted()
    flush(server)
    found = accepted(kill_at_tokens=60)
    print(f"{expected} draft tokens were accepted, and {found} with a crash")
    assert expected > 20 and found > 0.9 * expected


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("algorithm", "page"), [("EAGLE", 1), ("EAGLE", 16), ("NEXTN", 1), ("STANDALONE", 1), ("NGRAM", 1)]
)
def test_kv_is_reused_after_a_crash_with_speculative_decoding(
    models: Path, tmp_path: Path, algorithm: str, page: int
) -> None:
    model, flags = models / ALGORITHMS[algorithm].target, [*command_line(models, algorithm), "--page-size", str(page)]
    with Server(model, tmp_path / "alone", *flags, *PERSISTENT, groups=1, env=CHECKS) as server:
        check_alone(server, MOST * page, 1)
        if algorithm != "NGRAM":  # NGRAM has no draft KV, and learns from each response
            check_drafts(server)
    with Server(model, tmp_path / "pair", *flags, env=CHECKS) as server:
        check_moved(server, RECOMPUTED + page)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_restarted_ranks_have_the_ngram_corpora(models: Path, tmp_path: Path) -> None:
    flags = command_line(models, "NGRAM")
    with Server(models / ALGORITHMS["NGRAM"].target, tmp_path / "log", *flags, groups=1, env=CHECKS) as server:
        corpus = {"corpus_id": "one", "documents": ["The capital of France is Paris."]}
        assert httpx.post(f"{server.url}/add_external_corpus", json=corpus, timeout=60).json()["success"]
        known = httpx.get(f"{server.url}/list_external_corpora", timeout=60).json()["corpus_token_counts"]
        assert known["one"] > 0
        kill(server)
        assert httpx.get(f"{server.url}/list_external_corpora", timeout=60).json()["corpus_token_counts"] == known
