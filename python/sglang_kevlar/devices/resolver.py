"""Runs a `LayoutCheck` in a child of the device agent, which does not import SGLang itself.

The child starts as soon as a layout may be needed, because its imports take long. On the nodes of a replica that has
served, that is always, unless --node-grace is given. It first reports its verdicts on all smaller layouts, and then
saves the resolved arguments for each request.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import logging
import os
import sys
from typing import cast

import msgspec

from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import LaunchPlan, NodeArgs, Paths
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.runtime.launcher.output import log
from sglang_kevlar.runtime.processes.process import Child, die_with_parent, end_process, spawn
from sglang_kevlar.runtime.processes.status import StatusReader, StatusWriter

MODULE = "sglang_kevlar.devices.resolver"
REPLY_TIMEOUT_S = 600.0
#: The child holds the memory of all its imports, so it is ended when it has not been needed for this long.
LINGER_S = 30.0
_RESTART_BACKOFF_S = (5.0, 600.0)


class _Request(msgspec.Struct, frozen=True):
    layout: Layout
    node: NodeArgs | None
    file: str


class Resolver:
    """The agent's side."""

    def __init__(self, paths: Paths) -> None:
        self._paths = paths
        #: see `HostReport.refusals`
        self.refusals: dict[str, str] | None = None
        self._child: Child | None = None
        self._backoff, self._next_start = Backoff(*_RESTART_BACKOFF_S), 0.0
        self._needed_at = float("-inf")
        #: infinite while the child owes no reply
        self._deadline = float("inf")
        #: by file: the last request, and its result once there is one
        self._results: dict[str, tuple[_Request, str | None]] = {}

    def keep_running(self, now: float) -> None:
        self._needed_at = now

    def save(self, plan: LaunchPlan, now: float) -> str | None:
        """Have the arguments of a group's plan saved. Returns "" when they are, a refusal, or None to call again."""
        request = _Request(plan.layout, plan.node, plan.server_args_file)
        asked, result = self._results.get(request.file, (None, None))
        if asked == request and result is not None:
            return result
        self.keep_running(now)
        if self._child is not None and self._deadline == float("inf"):
            self._results[request.file], self._deadline = (request, None), now + REPLY_TIMEOUT_S
            with contextlib.suppress(BrokenPipeError):
                os.write(self._requests, msgspec.json.encode(request) + b"\n")
        return None

    def step(self, device_bytes: int, now: float) -> None:
        is_needed = now - self._needed_at < LINGER_S
        if self._child is None:
            if is_needed and now >= self._next_start:
                self._start(device_bytes, now)
            return
        for reply in self._replies.read():
            self._deadline = float("inf")
            if "refusals" in reply:
                self.refusals = cast("dict[str, str]", reply["refusals"])
            else:
                self._results[str(reply["file"])] = self._results[str(reply["file"])][0], str(reply["refusal"])
        if now > self._deadline or not is_needed:
            self._child.kill()
        if self._child.reap() is not None:
            self._child = None
            self._replies.close()
            os.close(self._requests)
            if is_needed:
                self._next_start = now + self._backoff.failed(0.0)
                log(f"the check of smaller layouts has failed; next try in {self._next_start - now:g} s")

    def _start(self, device_bytes: int, now: float) -> None:
        reader, self._requests = os.pipe()
        self._replies, self._deadline = StatusReader(), now + REPLY_TIMEOUT_S
        passed = [reader, self._replies.writer]
        command = [sys.executable, "-m", MODULE, self._paths.run_dir, *map(str, [device_bytes, *passed])]
        self._child = spawn("resolver", command, pass_fds=passed)
        for descriptor in passed:
            os.close(descriptor)


def main() -> None:
    die_with_parent()
    gc.disable()  # imports make no garbage
    parser = argparse.ArgumentParser()
    parser.add_argument("run_dir")
    for name in ("device_bytes", "requests_fd", "replies_fd"):
        parser.add_argument(name, type=int)
    args = parser.parse_args()
    environment, search_path = dict(os.environ), list(sys.path)
    from sglang_kevlar.devices.layout_check import LayoutCheck
    from sglang_kevlar.runtime.launcher import upstream_check
    from sglang_kevlar.upstream import contract, hub, model_files, saved_args

    paths = Paths(args.run_dir)
    plan = read_json(paths.plan, LaunchPlan)
    upstream_check.load()
    contract.set_switched_off(plan.kevlar.disable_features)
    hub.install(paths.hub)
    model_files.install(paths.model_files)
    logging.disable(logging.WARNING)  # SGLang would remark on layouts that never start
    check, replies = LayoutCheck(plan), StatusWriter(args.replies_fd)
    replies.send({"refusals": {str(layout): why for layout, why in check.refusals(args.device_bytes)}})
    for line in os.fdopen(args.requests_fd, "rb"):
        request, refusal = msgspec.json.decode(line, type=_Request), ""
        try:
            server_args = check.resolve(request.layout, request.node)
            saved_args.save(request.file, server_args, saved_args.changes_since(environment, search_path))
        except LaunchRefusedError as error:
            refusal = str(error)
        replies.send({"file": request.file, "refusal": refusal})
    end_process()


if __name__ == "__main__":
    main()
