"""The default number of worker groups, on fake hosts."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.group_count import GroupCount, GroupNeeds, choose

GIB = 1 << 30


@dataclass
class FakeHost:
    devices: int | None
    cores: int = 64
    memory: int = 512 * GIB
    used: set[int] = field(default_factory=set)
    asked: list[int] = field(default_factory=list)

    def is_free(self, device: int) -> bool:
        self.asked.append(device)
        return device not in self.used


def chosen(host: FakeHost, ranks: int = 1, standbys: int = 0, others_join: bool = False, **needs) -> GroupCount:
    return choose(GroupNeeds(ranks=ranks, **needs), host, standbys=standbys, others_join=others_join)


@pytest.mark.parametrize(
    ("devices", "ranks", "groups"), [(1, 1, 1), (2, 1, 2), (2, 2, 1), (8, 1, 2), (8, 4, 2), (8, 5, 1), (8, 8, 1)]
)
def test_default_is_as_many_groups_as_fit_up_to_two(devices: int, ranks: int, groups: int) -> None:
    found = chosen(FakeHost(devices), ranks)
    assert found.groups == groups
    assert (found.reason == "") is (groups == 2)


@pytest.mark.parametrize(("devices", "ranks"), [(0, 1), (1, 2), (2, 8)])
def test_too_few_gpus_are_refused_unless_remote_groups_can_join(devices: int, ranks: int) -> None:
    with pytest.raises(LaunchRefusedError, match=rf"{ranks} rank\(s\) .*torch sees {devices} GPU"):
        chosen(FakeHost(devices), ranks)
    assert chosen(FakeHost(devices), ranks, others_join=True).groups == 0


@pytest.mark.parametrize(
    ("first", "step", "ranks", "groups"),
    [(7, 1, 1, 1), (6, 1, 1, 2), (4, 1, 4, 1), (0, 2, 4, 1), (0, 4, 1, 2), (0, 8, 1, 1)],
)
def test_base_gpu_id_and_gpu_id_step_limit_the_groups(first: int, step: int, ranks: int, groups: int) -> None:
    assert chosen(FakeHost(8), ranks, first_device=first, device_step=step).groups == groups


def test_a_base_gpu_id_past_the_last_device_is_reported() -> None:
    with pytest.raises(LaunchRefusedError, match="starting at --base-gpu-id 8"):
        chosen(FakeHost(8), first_device=8)


def test_standbys_need_one_more_active_group() -> None:
    assert chosen(FakeHost(8), standbys=1).groups == 2
    assert chosen(FakeHost(8), standbys=2).groups == 3
    for others_join in (False, True):
        with pytest.raises(LaunchRefusedError, match="--standby-groups 1 needs 2 worker groups"):
            chosen(FakeHost(1), standbys=1, others_join=others_join)


def test_an_extra_group_takes_no_gpu_that_is_in_use() -> None:
    host = FakeHost(8, used={0, 3})
    assert chosen(host, 2) == GroupCount(1, "another process uses GPU 3")
    assert host.asked == [2, 3], "the first group starts where SGLang's only one would"
    assert chosen(host, 1).groups == 2


def test_a_cpu_host_gets_two_groups_if_cores_and_memory_suffice() -> None:
    assert chosen(FakeHost(None, cores=2)).groups == 2
    assert chosen(FakeHost(None, cores=2), ranks=2) == GroupCount(1, "each rank needs a core, and there are 2")
    assert chosen(FakeHost(None, cores=1), ranks=4).groups == 1
    assert chosen(FakeHost(None, memory=32 * GIB), memory=16 * GIB).groups == 2
    short = chosen(FakeHost(None, memory=31 * GIB), memory=16 * GIB)
    assert short == GroupCount(1, "each group needs about 16.0 GiB of host memory, and 31.0 GiB are free")
    assert chosen(FakeHost(None, memory=1 * GIB), memory=16 * GIB).groups == 1, "SGLang would try, too"
    assert chosen(FakeHost(None, cores=1), standbys=1).groups == 2, "asked for"


def test_single_group_flags_limit_the_count_to_one() -> None:
    assert chosen(FakeHost(8), alone="--numa-node has no entry for GPU 1").groups == 1


def test_reserved_memory_is_not_available_to_groups() -> None:
    host = FakeHost(8, memory=70 * GIB)
    assert chosen(host, memory=32 * GIB).groups == 2
    found = chosen(host, memory=32 * GIB, kept_free=10 * GIB)
    assert found.groups == 1 and "60.0 GiB are free beyond the 10 GiB that SGLang reserves" in found.reason
    assert chosen(host, memory=32 * GIB, kept_free=90 * GIB).groups == 1, "SGLang would try, too"
