"""Shared by all tests: the models, made once by tools/tiny_models/make_models.py."""

from __future__ import annotations

import fcntl
import functools
import gc
import os
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

import httpx
import pytest
from httpx._transports import default as httpx_transports

from kevlar_testing.paths import REPOSITORY, TESTS

# The programs that tests start import `kevlar_testing` too.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(TESTS)]))
# Tests run the commands of pytest's environment, also if that environment is not activated.
os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
# Tests start many processes with tiny models, which more than one thread each would only slow down.
os.environ["OMP_NUM_THREADS"] = "1"

# Tests slow replicas down on purpose, and share two cores, which must not change their routing. The tests of slow
# replicas turn the detection on.
os.environ["SGLANG_KEVLAR_DISABLE_SLOW_DETECTION"] = "1"

# SGLang 1.0 then checks in every step that each request is in exactly one of the scheduler's lists.
os.environ.setdefault("SGLANG_ENABLE_RUNNING_REQS_CHECK", "1")

# `httpx.get` reloads all CA certificates, which takes 75 ms of CPU time. Tests call it several times a second while
# they wait for a server, and never use it with TLS.
httpx.create_ssl_context = httpx_transports.create_ssl_context = functools.cache(httpx.create_ssl_context)

PLUGINS = ("tiers", "async_tests", "alone", "lockstep", "shared_servers", "leftovers", "disturbances", "durations")
PLUGINS += ("selection", "resumable_run", "totals", "unfinished")


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    for name in PLUGINS:
        pluginmanager.import_plugin(f"kevlar_testing.plugins.{name}")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Test modules import SGLang. Imports create no garbage, but garbage collection would take a third of their
    time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish() -> None:
    """Freeze the objects of the imports. A garbage collection over them takes a third of a second or more, and a test
    whose process stalls for that long sees leases and deadlines expire."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)


def pytest_unconfigure() -> None:
    gc.unfreeze()  # or libraries report what is left at the end as leaks


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    """For whole tiers, which run on two workers. Other runs do not need pytest-xdist."""
    from kevlar_testing.plugins.two_ends import FromBothEnds

    return FromBothEnds(config, log)


DIRECTORY = Path(os.environ.get("KEVLAR_TEST_MODELS", REPOSITORY / "models"))


def make_models(directory: Path, *arguments: str) -> None:
    """Generate test models under a lock, because two pytest workers may need the same model."""
    script = REPOSITORY / "tools" / "tiny_models" / "make_models.py"
    directory.mkdir(parents=True, exist_ok=True)
    with open(directory / ".lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        subprocess.run([sys.executable, str(script), str(directory), *arguments], check=True, stdout=subprocess.DEVNULL)


@pytest.fixture(scope="session")
def models() -> Path:
    """The directory of test models (KEVLAR_TEST_MODELS, or `models` in the repository)."""
    make_models(DIRECTORY, "--dtype", "float32", "bfloat16")
    return DIRECTORY


@pytest.fixture(scope="session")
def other_weights() -> Path:
    """The model `llama-f32` with other random weights."""
    make_models(DIRECTORY / "other", "--kind", "llama", "--seed", "5")
    return DIRECTORY / "other" / "llama-f32"


@pytest.fixture(scope="session")
def four_layers() -> Path:
    """The model `llama-f32` with enough layers for four pipeline stages."""
    make_models(DIRECTORY / "four-layers", "--kind", "llama", "--layers", "4")
    return DIRECTORY / "four-layers" / "llama-f32"
