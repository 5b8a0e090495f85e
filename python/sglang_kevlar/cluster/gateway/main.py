"""``python -m sglang_kevlar.cluster.gateway.main``: represents remote frontends on the host of their worker group.

The gateway monitors the group, kills lost epochs, and relays messages. It has no HTTP port, no journal and no model.
The launcher starts it beside the group's supervisor. If it crashes, the group stays idle until the next gateway has
rejoined the frontends.
"""

from __future__ import annotations

from sglang_kevlar.core.causes import Suspicion
from sglang_kevlar.runtime.processes.process import die_with_parent, end_process

if __name__ == "__main__":
    die_with_parent()

import argparse
import asyncio
import contextlib
import gc
import secrets
import signal
import sys
from typing import TYPE_CHECKING

from sglang_kevlar.cluster.gateway.spot_notices import Notice
from sglang_kevlar.config import keys
from sglang_kevlar.config.plan import EXIT_CONFIG, LaunchPlan, Paths, group_plan
from sglang_kevlar.runtime.processes.shutdown import DrainDeadline, Stage
from sglang_kevlar.runtime.processes.status import StatusWriter

if TYPE_CHECKING:
    from sglang_kevlar.cluster.gateway.shared_group import SharedGroup

#: the time between two calls of `SharedGroup.tick`
TICK_S = 0.25
#: The group leaves this long before a cloud reclaims the machine.
LEAVE_MARGIN_S = 2.0
#: A machine that still runs this long after the announced time is assumed to stay.
RECLAIM_TIMEOUT_S = 60.0


class GatewayRefusedError(Exception):
    """The frontends have refused this group, and a retry would not help."""


async def drain(shared: SharedGroup, deadline: DrainDeadline, paths: Paths) -> None:
    """Serve the frontends that still have requests here, until the deadline or until the operator ends the drain."""
    progress = shared.group.progress
    while shared.is_needed and not Stage.CUT.has_begun(paths):
        before, progress = progress, shared.group.progress
        if deadline.has_passed(makes_progress=progress != before):
            return
        shared.tick()
        shared.group.check()
        await asyncio.sleep(TICK_S)


async def serve(plan: LaunchPlan, paths: Paths, status: StatusWriter) -> None:
    """Serve until SIGTERM, or until a cloud reclaims the machine.

    Raises GatewayRefusedError, or the exception of a task that failed.
    """
    from sglang_kevlar.cluster.gateway import spot_watch
    from sglang_kevlar.cluster.gateway.shared_group import SharedGroup
    from sglang_kevlar.runtime.monitor.loop_heartbeat import beats

    gc.freeze()  # imports are not garbage, and a collection that scans them may take longer than a lease
    gc.enable()
    loop = asyncio.get_running_loop()
    ending, leaving = asyncio.Event(), asyncio.Event()

    def on_signal() -> None:
        ending.set()
        leaving.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal)
    shared = SharedGroup(plan, paths, keys.load(plan.kevlar.cluster_key_file), secrets.token_hex(8))
    seconds, why = plan.kevlar.drain_timeout, "it is shut down"

    def on_notice(notice: Notice | None) -> None:
        nonlocal seconds, why
        if leaving.is_set():
            return
        if notice is None or notice.seconds is None or not notice.is_imminent:
            shared.doubt(None if notice is None else Suspicion(notice.why))
        else:
            seconds, why = max(0.0, notice.seconds - LEAVE_MARGIN_S), notice.why
            leaving.set()

    watching: asyncio.Task[None] | None = None
    if plan.join is not None and plan.join.cloud_notices is not None:
        cloud, _, url = plan.join.cloud_notices.partition("=")
        watching = loop.create_task(spot_watch.watch(cloud, url, on_notice))
    reason = "the gateway ends"
    heartbeat = beats(paths)
    try:
        shared.start()
        heartbeat.start()
        status.send({"status": "ready"})
        while not leaving.is_set():
            shared.tick()
            shared.group.check()
            if shared.is_refused:
                raise GatewayRefusedError("; ".join(f"{at}: {why}" for at, why in shared.refused.items()))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TICK_S):
                    await leaving.wait()
        reason = "the group shuts down"
        shared.leave(why)
        deadline = DrainDeadline(seconds, paths)
        await drain(shared, deadline, paths)
    finally:
        if watching is not None:
            watching.cancel()
        shared.close(reason)
    if not ending.is_set():
        # The machine should stop now. If it does not, the launcher restarts the gateway, and the group serves again.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(deadline.seconds + RECLAIM_TIMEOUT_S):
                await ending.wait()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--status-fd", type=int, required=True)
    args = parser.parse_args()
    gc.disable()  # until everything is imported, see `serve`
    paths, status = Paths(args.run_dir), StatusWriter(args.status_fd)
    plan = group_plan(paths, 0)

    from sglang_cpu import torchvision_shim
    from sglang_kevlar.runtime.bootstrap import name_semaphores
    from sglang_kevlar.upstream import contract, releases, saved_args

    name_semaphores(f"kevlar-{plan.launch_id}-gateway")
    torchvision_shim.install()
    server_args = saved_args.load(plan.server_args_file)

    from sglang.srt.utils import configure_logger

    configure_logger(server_args, prefix=" gateway")
    try:
        contract.check("gateway")
        from sglang_kevlar.kv import messages as kv_messages
        from sglang_kevlar.weights import messages as weights_messages
        from sglang_kevlar.worker.messages import register_wire_types

        register_wire_types(*kv_messages.TYPES, *weights_messages.TYPES)
        asyncio.run(serve(plan, paths, status))
    except releases.UpstreamMismatchError as mismatch:
        status.send({"status": "failed", "cause": str(mismatch)})
        sys.exit(EXIT_CONFIG)
    except GatewayRefusedError as refusal:
        status.send({"status": "failed", "cause": str(refusal)})
        sys.exit(EXIT_CONFIG)


if __name__ == "__main__":
    main()
    end_process()
