"""Behaviors of fake ranks (`member_behaviors`) that fail as real ones do, and leave the same evidence."""

import os
import sys
import time

import msgspec

from kevlar_testing.fakes.member_behaviors import Member
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.batch_sizes import BatchSize, LastBatches
from sglang_kevlar.core.causes import InjectedError, OutdatedLaunchError, facts_of
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter

BATCH = LastBatches(BatchSize(requests=9), BatchSize(100, 8))
_heartbeats: dict[int, HeartbeatWriter] = {}


def _raise(kind: str, text: str) -> FailureFacts:
    kinds = {each.__name__: each for each in (KeyError, RuntimeError, InjectedError, OutdatedLaunchError)}
    try:
        raise kinds[kind](text)
    except Exception as error:
        return facts_of(error, f"{kind}: {text}")


def write_heartbeat(member: Member) -> None:
    _heartbeats[member.epoch] = HeartbeatWriter(Paths(str(member.run_dir)).heartbeat(0, member.epoch, member.name))
    _heartbeats[member.epoch].batches(BATCH)
    member.ready_fields["switches"] = {}


def _await_order_to_fail(member: Member) -> None:
    while not member.has_file(f"fail {member.epoch}"):
        time.sleep(0.01)


def raise_when_told(member: Member, kind: str, text: str) -> None:
    _await_order_to_fail(member)
    _heartbeats[member.epoch].crash(_raise(kind, text))
    print(f"{kind}: {text}", file=sys.stderr, flush=True)
    os._exit(1)


def abort_when_told(member: Member, last_words: str) -> None:
    _await_order_to_fail(member)
    print(last_words, file=sys.stderr, flush=True)
    os.abort()


def fail_to_start_with(member: Member, kind: str, text: str) -> None:
    member.say(status="error", error=f"{kind}: {text}", facts=msgspec.to_builtins(_raise(kind, text)))
    time.sleep(1000)
