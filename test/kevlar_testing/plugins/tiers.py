"""A pytest plugin that makes a green run mean the same on every commit and every machine.

Markers alone decide the tier of a test (`kevlar_testing.tiers`). This module removes the other inputs that could change
a result: random seeds, missing tools, and the signal dispositions of the calling shell.
"""

from __future__ import annotations

import os
import random
import signal
import sys
from collections.abc import Generator

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

#: The seed of everything random in this run. ``scripts/test --full`` draws a fresh one.
SEED = int(os.environ.get("KEVLAR_SEED") or 1_000_000)
#: Set in CI: a test that cannot run on this machine fails instead of skipping.
REQUIRE_TOOLS = os.environ.get("KEVLAR_REQUIRE_TOOLS") == "1"
#: Begins the reason of a skip that no installation could avoid, such as a test of another SGLang release.
NOT_APPLICABLE = "not applicable: "
#: ``nohup`` ignores SIGHUP, and a script ignores SIGINT and SIGQUIT in its background jobs.
_SIGNALS_SENT_BY_TESTS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


def short_and_soak(variable: str, short: float, soak: float, timeout_each_s: float) -> list[object]:
    """Two lengths for a soak test: a short run in ``--full``, so that the test cannot rot, and the soak run itself.

    A length counts kills or minutes. The environment variable ``variable`` overrides both lengths.
    """
    runs = []
    for name, default, tier in (("short", short, pytest.mark.slow), ("soak", soak, pytest.mark.soak)):
        length = type(default)(os.environ.get(variable) or default)
        runs.append(pytest.param(length, id=name, marks=[tier, pytest.mark.timeout(900 + timeout_each_s * length)]))
    return runs


# ---- seeds


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("hypothesis_seed", None) is None:
        config.option.hypothesis_seed = SEED
    # Deadlines and the check for slow generation measure the machine. A database would replay examples of earlier runs.
    hypothesis.settings.register_profile(
        "reproducible",
        deadline=None,
        database=None,
        derandomize=False,  # Hypothesis turns this on when it sees a CI system, and would then ignore the seed
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("reproducible")
    # Hypothesis mixes the literals of all imported modules into its examples. The examples would then depend on the
    # commit, and on the tests that ran earlier in the process. There is no setting for this.
    providers.is_local_module_file = lambda _: False


def pytest_report_header() -> str:
    return f"seed: KEVLAR_SEED={SEED}"


def pytest_runtest_setup() -> None:
    random.seed(SEED)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(SEED)


# ---- skips


def _fail_if_skipped(report: pytest.TestReport | pytest.CollectReport) -> None:
    if not (REQUIRE_TOOLS and report.skipped and isinstance(report.longrepr, tuple)):
        return
    reason = report.longrepr[2].removeprefix("Skipped: ")
    if not reason.startswith(NOT_APPLICABLE):
        report.outcome = "failed"
        report.longrepr = f"KEVLAR_REQUIRE_TOOLS=1 does not allow this test to skip: {reason}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_skipped(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_if_skipped(report)
    return report


# ---- signals


def pytest_collection_finish(session: pytest.Session) -> None:
    """Give the processes under test default signal dispositions, however pytest was started.

    A child inherits ignored signals, but not handlers. So a handler that does nothing keeps pytest itself immune, and
    leaves its children the default.
    """
    ignored = [number for number in _SIGNALS_SENT_BY_TESTS if signal.getsignal(number) is signal.SIG_IGN]
    if ignored and hasattr(session.config, "workerinput"):
        os.setsid()  # a signal to the shell's job, such as the terminal's SIGHUP, must not reach those children
    for number in ignored:
        signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS_SENT_BY_TESTS)
