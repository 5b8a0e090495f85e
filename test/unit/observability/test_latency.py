"""Rolling latencies: how TTFT and ITL are counted, when samples expire, and how accurate the quantiles are."""

from __future__ import annotations

import random

from sglang_kevlar.observability.latency import BOUNDS, ROLLING, WINDOW_S, RollingLatency

NOTHING = {"p50": None, "p99": None, "max": None}


def test_ttft_and_itl_are_counted_separately() -> None:
    latency = RollingLatency()
    latency.tokens(100.2, 0.5, 1, first=True)
    latency.tokens(100.4, 0.02, 1, first=False)
    latency.tokens(100.6, 0.02, 1, first=False)
    assert latency.seconds(100.9, -1) == [], "a second that is not over"
    [[second, tokens, first, longest, p50, p99, wait]] = latency.seconds(101.0, -1)
    assert (second, tokens, first, longest) == (100, 3, 500.0, 500.0)
    assert p50 == p99 == wait == 20.0
    assert latency.seconds(101.0, 100) == []


def test_appending_to_the_waits_of_a_second_counts_as_a_call_for_each_token() -> None:
    chance, called, appended = random.Random(1), RollingLatency(), RollingLatency()
    for second in (7, 8):
        waits, _ = appended.waits(second + 0.1)
        for waited in (*BOUNDS, 0.0, 100.0, *(chance.lognormvariate(-3.5, 2) for _ in range(500))):
            called.tokens(second + 0.5, 2 * waited, 2, first=False, steps=2)
            waits += [waited, waited]
            appended.rolling(second + 0.5)  # which counts what is in the list so far
    assert appended.seconds(9.0, -1) == called.seconds(9.0, -1) and len(called.seconds(9.0, -1)) == 2


def test_tokens_of_one_chunk_share_its_itl_but_the_longest_wait_is_not_divided() -> None:
    latency = RollingLatency()
    latency.tokens(5.0, 0.4, 8, first=False)
    [row] = latency.seconds(6.0, -1)
    assert row[1] == 8 and row[4] < 64 and row[6] == 400.0
    assert row[2] is None and row[3] is None


def test_longest_wait_excludes_the_time_in_which_tokens_were_held_back():
    latency = RollingLatency()
    latency.tokens(5.0, 0.4, 8, first=False, steps=8)
    assert latency.seconds(6.0, -1)[0][6] == 50.0


def test_quantile_overestimates_by_about_a_quarter_at_most() -> None:
    chance = random.Random(3)
    waits = sorted(chance.lognormvariate(-3.5, 0.8) for _ in range(5000))
    latency = RollingLatency()
    for wait in waits:
        latency.tokens(7.5, wait, 1, first=False)
    [row] = latency.seconds(8.0, -1)
    for shown, share in ((row[4], 0.5), (row[5], 0.99)):
        exact = waits[int(share * len(waits))] * 1e3
        assert exact * 0.98 <= shown <= exact * 1.27
    assert row[6] == round(waits[-1] * 1e3, 2)


def test_latency_beyond_the_last_bucket_is_shown_exactly() -> None:
    latency = RollingLatency()
    latency.tokens(1.0, 400.0, 1, first=True)
    assert latency.rolling(2.0)["first_token_ms"] == {"p50": 400_000.0, "p99": 400_000.0, "max": 400_000.0}


def test_rolling_window_drops_samples_older_than_a_minute() -> None:
    latency = RollingLatency()
    assert latency.rolling(0.5)["first_token_ms"] == NOTHING
    for second in range(90):
        latency.tokens(second + 0.5, 5.0 if second == 0 else 0.01, 1, first=False)
    rolling = latency.rolling(90.0)
    assert rolling["tokens_per_s"] == 1.0 and rolling["inter_token_ms"]["max"] == 10.0
    assert rolling["first_token_ms"] == NOTHING
    assert latency.rolling(90.0 + ROLLING)["inter_token_ms"] == NOTHING, "nothing came in the last minute"


def test_history_is_bounded_and_old_seconds_are_not_shown() -> None:
    latency = RollingLatency()
    for second in range(3 * WINDOW_S):
        latency.tokens(float(second), 0.01, 1, first=False)
    rows = latency.seconds(3.0 * WINDOW_S, -1)
    assert [rows[0][0], rows[-1][0]] == [2 * WINDOW_S, 3 * WINDOW_S - 1]
    assert latency.seconds(10.0 * WINDOW_S, -1) == []
