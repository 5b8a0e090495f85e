"""``sglang_kevlar.Engine``: a drop-in replacement for the offline ``sglang.Engine``, with several worker groups."""

from __future__ import annotations

import json
import logging
import os
import subprocess
from typing import Any

import msgspec

from sglang_kevlar.config import cli
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.runtime.processes.status import start_launcher

# This must be set before anything imports SGLang, whose plug-in then knows that it runs in one of our processes.
os.environ["SGLANG_KEVLAR"] = "1"

from sglang_cpu import torchvision_shim
from sglang_kevlar.upstream import patches

patches.install()
torchvision_shim.install()

from sglang_kevlar.features.frontend import plugins  # noqa: E402
from sglang_kevlar.server.engine_launch import GroupsEngine  # noqa: E402
from sglang_kevlar.server.lang_backend import EngineBackend  # noqa: E402
from sglang_kevlar.server.main import load_upstream  # noqa: E402

logger = logging.getLogger(__name__)

#: how long the launcher may take to stop the groups
_STOP_TIMEOUT_S = 15.0


class EngineStartError(RuntimeError):
    """The engine could not be started. The message has the launcher's reason."""


class Engine(GroupsEngine):
    """Takes the arguments of ``sglang.Engine``, and those of SGLang-Kevlar such as ``worker_groups=2``.

    This process is the frontend and holds the journal. A launcher runs the worker groups in other processes, and exits
    with this process. Raises EngineStartError if the groups cannot be started.
    """

    def __init__(self, **kwargs: Any) -> None:
        self._launcher: subprocess.Popen[bytes] | None = None
        self._language: EngineBackend | None = None
        if "server_args" not in kwargs:
            kwargs.setdefault("log_level", "error")
        self._start_groups(cli.engine_flags(kwargs))
        try:
            cls = type(self)
            # This process never restarts, and the program in it may read the model's folder for itself.
            server_args = load_upstream(msgspec.structs.replace(cls.plan, model_files=""))
            cls.plugins = plugins(cls.plan, cls.paths)
            super().__init__(server_args=server_args)
        except BaseException:
            self._stop_groups()
            raise

    @property
    def endpoint(self) -> EngineBackend:
        """The backend for programs in SGLang's frontend language.
        ``sglang.set_default_backend(engine)`` looks for it."""
        if self._language is None:
            self._language = EngineBackend(self)
        return self._language

    def _start_groups(self, flags: list[str]) -> None:
        # Check our own flags here, so that an error appears in this process.
        if cli.split_args(flags)[0].listen is not None:
            raise EngineStartError("listen: worker groups of other hosts join a server, not an Engine")
        self._launcher, status = start_launcher(["--groups-only", *flags])
        prepared = status.wait()
        if prepared is None or prepared["status"] != "prepared":
            self._stop_groups()
            raise EngineStartError(str((prepared or {}).get("cause", "the launcher exited; see standard error")))
        paths = Paths(str(prepared["run_dir"]))
        type(self).plan, type(self).paths = read_json(paths.plan, LaunchPlan), paths
        started = status.wait()
        status.close()
        if started is None or started["status"] != "ready":
            self._stop_groups()
            raise EngineStartError(str((started or {}).get("cause", "the launcher exited; see standard error")))

    def _stop_groups(self) -> None:
        launcher, self._launcher = self._launcher, None
        if launcher is None:
            return
        launcher.terminate()
        try:
            launcher.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            logger.warning("the launcher (pid %d) did not exit within %g s", launcher.pid, _STOP_TIMEOUT_S)
            launcher.kill()
            launcher.wait()

    def shutdown(self) -> None:
        language, self._language = self._language, None
        if language is not None:
            language.close()
        if self._launcher is not None:
            manager = self.tokenizer_manager
            if manager is not None:
                manager.stop()
            self._stop_groups()
            super().shutdown()


def to_flags(arguments: dict[str, Any]) -> list[str]:
    """Convert keyword arguments to command-line flags: ``{"tp_size": 2}`` becomes ``["--tp-size", "2"]``.

    None and False are omitted, True is a bare flag, a dict is JSON, and a list or tuple gives one value per item.
    The conversion depends on names and values alone. ``Engine`` uses ``config.cli.engine_flags``, which also handles
    SGLang options that are spelled differently from their field.
    """
    flags: list[str] = []
    for name, value in arguments.items():
        if value is None or value is False:
            continue
        flags.append(cli.option(name))
        if name == "lora_paths":
            flags += _lora_path_values(value)
        elif isinstance(value, dict):
            flags.append(json.dumps(value))
        elif isinstance(value, list | tuple):
            flags += map(str, value)
        elif value is not True:
            flags.append(str(value))
    return flags


def _lora_path_values(paths: Any) -> list[str]:
    """Values of ``--lora-paths``, from a dict of paths by name or a list of ``path``, ``name=path`` and dicts."""
    if isinstance(paths, dict):
        paths = [{"lora_name": name, "lora_path": path} for name, path in paths.items()]
    return [json.dumps(adapter) if isinstance(adapter, dict) else str(adapter) for adapter in paths]
