"""How many worker groups start where the operator did not say it, on hosts that are made up."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.group_count import GroupCount, GroupNeeds, choose

GIB = 1 << 30


@dataclass
class MadeUpHost:
    devices: int | None
    cores: int = 64
    memory: int = 512 * GIB
    used: set[int] = field(default_factory=set)
    asked: list[int] = field(default_factory=list)

    def is_free(self, device: int) -> bool:
        self.asked.append(device)
        return device not in self.used


def chosen(host: MadeUpHost, ranks: int = 1, standbys: int = 0, others_join: bool = False, **needs) -> GroupCount:
    return choose(GroupNeeds(ranks=ranks, **needs), host, standbys=standbys, others_join=others_join)


@pytest.mark.parametrize(
    ("devices", "ranks", "groups"), [(1, 1, 1), (2, 1, 2), (2, 2, 1), (8, 1, 2), (8, 4, 2), (8, 5, 1), (8, 8, 1)]
)
def test_as_many_as_the_devices_hold_and_two_at_most(devices: int, ranks: int, groups: int) -> None:
    found = chosen(MadeUpHost(devices), ranks)
    assert found.groups == groups
    assert (found.reason == "") is (groups == 2)


@pytest.mark.parametrize(("devices", "ranks"), [(0, 1), (1, 2), (2, 8)])
def test_not_even_one_group_is_refused_unless_others_join(devices: int, ranks: int) -> None:
    with pytest.raises(LaunchRefusedError, match=rf"{ranks} rank\(s\) .*torch sees {devices} GPU"):
        chosen(MadeUpHost(devices), ranks)
    assert chosen(MadeUpHost(devices), ranks, others_join=True).groups == 0


@pytest.mark.parametrize(
    ("first", "step", "ranks", "groups"),
    [(7, 1, 1, 1), (6, 1, 1, 2), (4, 1, 4, 1), (0, 2, 4, 1), (0, 4, 1, 2), (0, 8, 1, 1)],
)
def test_where_devices_begin_and_how_far_apart_they_are_counts(first: int, step: int, ranks: int, groups: int) -> None:
    assert chosen(MadeUpHost(8), ranks, first_device=first, device_step=step).groups == groups


def test_a_base_behind_the_last_device_is_named() -> None:
    with pytest.raises(LaunchRefusedError, match="from --base-gpu-id 8 on"):
        chosen(MadeUpHost(8), first_device=8)


def test_standbys_need_a_group_beside_them() -> None:
    assert chosen(MadeUpHost(8), standbys=1).groups == 2
    assert chosen(MadeUpHost(8), standbys=2).groups == 3
    for others_join in (False, True):
        with pytest.raises(LaunchRefusedError, match="--standby-groups 1 needs 2 worker groups"):
            chosen(MadeUpHost(1), standbys=1, others_join=others_join)


def test_a_further_group_takes_no_device_that_somebody_uses() -> None:
    host = MadeUpHost(8, used={0, 3})
    assert chosen(host, 2) == GroupCount(1, "another process uses GPU 3")
    assert host.asked == [2, 3], "the first group starts where upstream's only one would"
    assert chosen(host, 1).groups == 2


def test_a_host_without_devices_has_two_groups_while_cores_and_memory_last() -> None:
    assert chosen(MadeUpHost(None, cores=2)).groups == 2
    assert chosen(MadeUpHost(None, cores=2), ranks=2) == GroupCount(1, "each rank needs a core, and there are 2")
    assert chosen(MadeUpHost(None, cores=1), ranks=4).groups == 1
    assert chosen(MadeUpHost(None, memory=32 * GIB), memory=16 * GIB).groups == 2
    short = chosen(MadeUpHost(None, memory=31 * GIB), memory=16 * GIB)
    assert short == GroupCount(1, "each takes some 16.0 GiB of host memory, of which 31.0 are free")
    assert chosen(MadeUpHost(None, memory=1 * GIB), memory=16 * GIB).groups == 1, "upstream would try, too"
    assert chosen(MadeUpHost(None, cores=1), standbys=1).groups == 2, "asked for"


def test_flags_of_a_single_group() -> None:
    assert chosen(MadeUpHost(8), alone="--numa-node has no entry for GPU 1").groups == 1


def test_memory_that_has_to_stay_free_has_no_group() -> None:
    host = MadeUpHost(8, memory=70 * GIB)
    assert chosen(host, memory=32 * GIB).groups == 2
    found = chosen(host, memory=32 * GIB, kept_free=10 * GIB)
    assert found.groups == 1 and "of which 60.0 are free beside the 10 that SGLang leaves" in found.reason
    assert chosen(host, memory=32 * GIB, kept_free=90 * GIB).groups == 1, "SGLang would try, too"
