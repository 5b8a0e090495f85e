"""Finds the optional feature in whose code an exception was raised."""

from __future__ import annotations

from traceback import walk_tb

from sglang_kevlar.core.causes import ErrorKind, kind_of_error
from sglang_kevlar.runtime.bootstrap import describe
from sglang_kevlar.upstream import contract

#: Modules and packages, by feature. An earlier feature may call the code of a later one.
_CODE = {
    "kv-copy-kernel": ("kv.replication.copy_kernel",),
    "kv-promotion": (
        "kv.replication.promoter",
        "kv.replication.promotion_",
        "kv.replication.lookup",
        "kv.replication.common_blocks",
    ),
    "kv-replication": ("kv.replication.connector", "kv.replication.self_check"),
    "persistent-kv": ("kv.persistent.",),
    "forced-decode": ("worker.forced_decode",),
    "sampling-kernel": ("upstream.sampling_kernel",),
    "sampling-guard": ("upstream.sampling_", "upstream.adapter.hooks_api"),
}
#: These call SGLang only for their own ends. Other modules also wrap SGLang's functions, whose errors are SGLang's.
_CALLERS = (".connector", ".self_check")


def feature_of(error: BaseException) -> str | None:
    """The feature that is on, and in whose code ``error`` was raised; None if there is none."""
    if kind_of_error(describe(error)) is ErrorKind.PEER_LOSS:
        return None
    names = (str(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__))
    modules = [name.removeprefix("sglang_kevlar.") for name in names if name.startswith("sglang")]
    callers = (at for at, name in enumerate(modules) if name.startswith("kv.") and name.endswith(_CALLERS))
    suspects = modules[next(callers, -1) :]
    found = (feature for feature, code in _CODE.items() if any(name.startswith(code) for name in suspects))
    return next(filter(contract.holds, found), None)
