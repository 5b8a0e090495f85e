"""A fake rank or detokenizer: leaves the files that real ones leave, and runs the behaviors that the test assigned."""

import json
import os
import signal
import socket
import sys
import time
from dataclasses import replace
from pathlib import Path

from kevlar_testing.fakes import behaviors
from kevlar_testing.fakes.member_behaviors import Member
from sglang_kevlar.runtime.monitor.stacks import serve_stacks
from sglang_kevlar.runtime.processes.process import die_with_parent


class LeaveEpochError(Exception): ...


def leave(*_: object) -> None:
    raise LeaveEpochError


def main() -> None:
    serve_stacks(int(sys.argv[-5]))
    run_dir, group, name = sys.argv[1:4]
    member = Member(Path(run_dir), name, ready_fd=int(sys.argv[-3]))
    orders = os.fdopen(int(sys.argv[-1]), "rb")
    behaviors.run(run_dir, f"{name}.load", member)
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    member.say(status="loaded", can_leave=name.startswith("rank"))
    while line := orders.readline():
        order = json.loads(line)
        epoch = order["epoch"]
        if order.get("ahead") and name.startswith("rank"):
            member.say(status="waits", epoch=epoch)
            assert json.loads(orders.readline()) == {**order, "ahead": False}
        error = serve(replace(member, epoch=epoch, ready_fields={}), group)
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)
        member.say(status="left", error=error, epoch=epoch)


def serve(member: Member, group: str) -> str:
    """Serve one epoch. Returns the error that ended it, or "" if the supervisor did."""
    instance = f"g{group}e{member.epoch}"
    channel = socket.socket(socket.AF_UNIX)
    channel.bind(f"{member.run_dir}/{instance}.{member.name}")
    launch_id = os.environ["KEVLAR_TEST_LAUNCH_ID"]
    Path(f"/dev/shm/sglang_loads_kevlar-{launch_id}-{instance}_{member.name}.shm").touch()
    try:
        behaviors.run(member.run_dir, member.name, member)
        signal.signal(signal.SIGUSR2, leave)
        member.say(status="ready", max_req_input_len=7, epoch=member.epoch, **member.ready_fields)
        try:
            behaviors.run(member.run_dir, f"{member.name}.serve", member)
        except OSError as problem:
            return str(problem)
        time.sleep(1000)
    except LeaveEpochError:
        pass
    finally:
        channel.close()
    return ""


if __name__ == "__main__":
    die_with_parent()
    main()
