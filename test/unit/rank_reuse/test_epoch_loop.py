"""The signal to leave an epoch may come at any moment."""

import io
import itertools
import logging
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from sglang_kevlar.rank_reuse.epoch_loop import EpochLoop

STATE = []


@contextmanager
def changed():
    """Like SGLang's forward pass context: nothing undoes the change if an exception is raised right after it."""
    STATE.append("changed")
    try:
        yield
    finally:
        STATE.pop()


def compute():
    with changed():
        number = 1
        number += 1
    return number


@contextmanager
def signal_before(line, loop):
    """Deliver the signal before the ``line``-th executed line. Yields the number of lines left until then."""
    left = [line]

    def trace(frame, event, _):
        if event == "line":
            left[0] -= 1
            if left[0] == 0:
                sys.settrace(None)
                loop.on_signal(0, frame)
        return trace

    sys.settrace(trace)
    try:
        yield left
    finally:
        sys.settrace(None)


def test_signal_before_any_line_leaves_no_context_open():
    interrupted = 0
    for line in itertools.count(1):
        loop = EpochLoop()
        with signal_before(line, loop) as left:
            end = loop.run(lambda loop=loop: loop.forward_pass(compute) and loop.forward_pass(compute))
        if left[0] > 0:
            break  # every line has been interrupted once
        assert STATE == [], f"line {line}"
        assert end in ("", None)
        interrupted += end == ""
    assert interrupted > 20


def test_signal_before_any_line_does_not_leave_the_logging_lock_held():
    interrupted = 0
    logger, handler = logging.Logger("own"), logging.StreamHandler(io.StringIO())
    logger.addHandler(handler)

    def turn():
        logger.info("a batch")

    with ThreadPoolExecutor(1) as other:
        for line in itertools.count(1):
            loop = EpochLoop()
            with signal_before(line, loop) as left:
                interrupted += loop.run(turn) == ""
            if left[0] > 0:
                break
            assert other.submit(handler.lock.acquire, timeout=0).result(), f"line {line}"
            other.submit(handler.lock.release).result()
    assert interrupted > 0
    assert line > 50, "the log's own lines had their turn, too"


def test_result_of_an_interrupted_pass_is_not_used():
    loop, results = EpochLoop(), []

    def compute_while_asked():
        loop.on_signal(0, None)
        return 7

    assert loop.run(lambda: results.append(loop.forward_pass(compute_while_asked))) == ""
    assert results == []


def test_error_of_a_forward_pass_is_returned_as_the_cause():
    def fail():
        raise RuntimeError("connection closed by peer")

    loop = EpochLoop()
    assert "connection closed by peer" in loop.run(lambda: loop.forward_pass(fail))
    assert loop.run(lambda: loop.forward_pass(compute)) is None


def test_signal_outside_of_a_loop_is_ignored():
    loop = EpochLoop()
    loop.on_signal(0, None)
    assert loop.run(lambda: None) is None
    loop.on_signal(0, None)


def test_signal_to_one_loop_does_not_end_the_next():
    loop = EpochLoop()
    assert loop.run(lambda: loop.forward_pass(loop.on_signal, 0, None)) == ""
    results = []
    assert loop.run(lambda: results.append(loop.forward_pass(compute))) is None
    assert results == [2]
