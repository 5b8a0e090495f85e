"""Makes NCCL treat each process and fork as a separate host: NCCL refuses two ranks of one host on one device."""

import os


def _alone() -> None:
    os.environ["NCCL_HOSTID"] = str(os.getpid())


_alone()
os.register_at_fork(after_in_child=_alone)
