"""A real launcher whose children are fakes that the test scripts."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from kevlar_testing import warm
from kevlar_testing.fakes import behaviors, child_behaviors
from kevlar_testing.paths import UNIT_PROGRAMS
from kevlar_testing.processes import alive
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan

LAUNCHER = UNIT_PROGRAMS / "launcher_with_fake_children.py"


def plan_json(groups: int, host: str = "", port: int = 0, frontends: int = 1) -> str:
    """The plan that the preparation step writes for this number of groups."""
    kevlar, what = KevlarArgs(worker_groups=groups, keep_kv="off"), {"version": 1, "upstream": "", "launch_id": ""}
    size = {"tp_size": 1, "pp_size": 1, "gpu_ids": [], "frontends": frontends}
    plan = LaunchPlan(**what, **size, kevlar=kevlar, host=host, port=port, server_args_file="")
    return msgspec.json.encode(plan).decode()


class Server:
    """A launcher under test."""

    def __init__(self, scripts: Path, base: Path) -> None:
        self.scripts = scripts
        self.base = base
        self.settings: dict[str, object] = {"worker_groups": 2, "restart_backoff": 0.05, "restart_backoff_max": 0.2}
        self.process: Any = None
        #: seconds until the launcher starts the standby frontend
        self.next_after = 1000.0
        self.behave("prepare", child_behaviors.write_plan, plan_json(groups=2))
        self.behave("supervisor", child_behaviors.supervise)
        self.behave("frontend", child_behaviors.serve)

    def behave(self, role: str, behavior: behaviors.Behavior, *arguments: object) -> None:
        behaviors.assign(self.scripts, role, behavior, *arguments)

    def start(
        self,
        command: list[str] | None = None,
        pass_fds: tuple[int, ...] = (),
        stderr: int | None = None,
        **internal: object,
    ) -> None:
        encoded = [msgspec.json.encode(what).decode() for what in (self.settings, internal)]
        arguments = [LAUNCHER, str(self.scripts), *encoded]
        search = os.pathsep.join([str(UNIT_PROGRAMS), os.environ.get("PYTHONPATH", "")])
        environment = {**os.environ, "TMPDIR": str(self.base), "PYTHONPATH": search}
        environment["NEXT_AFTER"] = str(self.next_after)
        with (self.scripts / "stderr").open("wb") as errors:
            if command is None and not pass_fds:
                log = errors.fileno() if stderr is None else stderr
                self.process = warm.start_python(
                    *arguments, env=environment, stdout=log, stderr=log, imported=warm.Imported.SUPERVISION
                )
                return
            self.process = subprocess.Popen(
                [*(command or []), sys.executable, *arguments],
                env=environment,
                stderr=errors,
                pass_fds=pass_fds,
                start_new_session=True,
            )

    def started(self, role: str) -> list[int]:
        """pids of all starts of ``role``: prepare, frontend, supervisor0, ..."""
        if not (self.scripts / "log").exists():
            return []
        lines = (self.scripts / "log").read_text().splitlines()
        return [int(line.split()[1]) for line in lines if line.split()[0] == role]

    def wait_started(self, role: str, times: int = 1) -> int:
        eventually(lambda: len(self.started(role)) >= times)
        return self.started(role)[times - 1]

    def up(self) -> None:
        for role in ("frontend", "supervisor0", "supervisor1"):
            self.wait_started(role)
        eventually(lambda: len(self.started("helper")) == 2)
        time.sleep(0.2)

    def everyone(self) -> list[int]:
        return [int(line.split()[1]) for line in (self.scripts / "log").read_text().splitlines()]

    def wait(self) -> int:
        return self.process.wait(30)

    def stderr(self) -> str:
        return (self.scripts / "stderr").read_text()

    def assert_nothing_left(self) -> None:
        eventually(lambda: not any(alive(pid) for pid in self.everyone()))
        eventually(lambda: list(self.base.glob("kevlar-*")) == [])
        eventually(lambda: not any("_x.shm" in name for name in os.listdir("/dev/shm")))
        eventually(lambda: not processes_naming(str(self.base)))


def processes_naming(text: str) -> list[str]:
    """Command lines (the janitor's, for one) that contain ``text``."""
    found = []
    for entry in Path("/proc").iterdir():
        try:
            command = (entry / "cmdline").read_bytes().decode(errors="replace") if entry.name.isdecimal() else ""
        except (FileNotFoundError, ProcessLookupError):
            continue
        if text in command:
            found.append(command)
    return found
