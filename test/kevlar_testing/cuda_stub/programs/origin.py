"""An origin of `warm` with the CUDA packages and no driver, as in a pod without a GPU. See `cuda_stub.pods`."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import msgspec

from kevlar_testing import warm
from kevlar_testing.cuda_stub import mocked_gpus
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.runtime.launcher import prepare

real_prepare, real_getaddrinfo = prepare.prepare, socket.getaddrinfo


def prepare_with_stand_in_ranks(paths, launch_id, kevlar, argv, *others):
    """Where GPUs are mocked, resolve the flags for them, and join with the result. The ranks compute on the CPU."""
    if not os.environ.get(mocked_gpus.HARDWARE):
        return real_prepare(paths, launch_id, kevlar, argv, *others)
    with_driver = os.environ | {"LD_LIBRARY_PATH": sys.prefix, "SGLANG_SKIP_SGL_KERNEL_VERSION_CHECK": "1"}
    program = Path(__file__).with_name("prepare_on_mocked_gpus.py")
    subprocess.run([sys.executable, program, *sys.argv[1:]], env=with_driver, check=True)
    on_gpus = read_json(paths.plan, LaunchPlan)
    assert on_gpus.on_device
    plan = real_prepare(paths, launch_id, kevlar, [*argv, "--device=cpu"], *others)
    plan = msgspec.structs.replace(plan, configuration=on_gpus.configuration)
    Path(paths.plan).write_bytes(msgspec.json.encode(plan))
    return plan


def getaddrinfo(host, *arguments, **options):
    """A mock of the cluster's DNS."""
    addresses = json.loads(os.environ.get(mocked_gpus.DNS, "{}")).get(host, [host])
    return [found for address in addresses for found in real_getaddrinfo(address, *arguments, **options)]


if __name__ == "__main__":
    prepare.prepare, socket.getaddrinfo = prepare_with_stand_in_ranks, getaddrinfo
    warm.main()
