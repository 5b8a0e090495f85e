"""The plug-in whose :func:`register` SGLang calls in every process (entry point group ``sglang.srt.plugins``)."""

from __future__ import annotations

import importlib
import os
from functools import cache
from typing import TYPE_CHECKING, Any

from sglang.srt.plugins.hook_registry import HookRegistry, HookType

import sglang_cpu
from sglang_kevlar.upstream import command, contract, patches, remote_code
from sglang_kevlar.upstream.releases import UpstreamMismatchError, how_to_install

if TYPE_CHECKING:
    from sglang_kevlar.upstream.hooks import Hook

#: Our launcher sets this environment variable to "1" for its processes. Without it,
#: `python -m sglang.launch_server` in the same environment behaves as if we were not installed.
ENABLE = "SGLANG_KEVLAR"


def hooks() -> list[Hook]:
    """The hooks of this process, without those of optional features whose seams have moved. A router has none.

    This imports the modules of SGLang that the hooks need.
    """
    if sglang_cpu.loads_no_model():
        return []
    from sglang_kevlar.upstream.adapter import hooks_api

    return [_switchable(hook) for hook in hooks_api.hooks() if hook.feature is None or not contract.moved(hook.feature)]


@cache
def _switchable(hook: Hook) -> Hook:
    """SGLang cannot remove a hook, so the hook of a feature that is switched off does nothing instead."""
    feature, function, wraps = hook.feature, hook.function, hook.kind is HookType.AROUND
    if feature is None or hook.stays:
        return hook

    def if_on(first: Any, /, *args: Any, **options: Any) -> Any:
        if contract.holds(feature):
            return function(first, *args, **options)
        return first(*args, **options) if wraps else None

    return hook._replace(function=if_on)


def enabled() -> bool:
    return os.environ.get(ENABLE) == "1"


def register() -> None:
    """Register our hooks. SGLang applies them when it has loaded all plug-ins."""
    # First, because the hooks import modules that it changes. SGLang loads plug-ins in no fixed order.
    sglang_cpu.register()
    if enabled():
        for hook in hooks():
            HookRegistry.register(hook.target, hook.function, hook.kind)
        remote_code.guard()
        # This is for processes that SGLang itself starts. Ours have called it before they imported SGLang.
        patches.install()
        if "PROMETHEUS_MULTIPROC_DIR" in os.environ:  # which prometheus_client reads when it is imported
            from sglang_kevlar.upstream import metrics_files

            metrics_files.install()
    else:
        command.warn_if_ignored()
        _keep_h11()


def _keep_h11() -> None:
    """Keep uvicorn on h11. Installing httptools would switch its parser; `http_common.http_protocol` has the faults."""
    from uvicorn.config import HTTP_PROTOCOLS

    HTTP_PROTOCOLS["auto"] = HTTP_PROTOCOLS["h11"]


def verify_applied() -> None:
    """Raise UpstreamMismatchError if a hook or patch is not in effect in this process. SGLang itself only logs that.

    To be called after ``sglang.srt.plugins.load_plugins()``.
    """
    missing = [hook.target for hook in hooks() if not is_applied(hook)]
    if missing:
        names = ", ".join(missing)
        raise UpstreamMismatchError(
            f"SGLang hooks that were not applied (see the log above): {names}\n{how_to_install()}"
        )
    patches.verify()


def is_applied(hook: Hook) -> bool:
    """Whether the hook was registered, and SGLang's registry has replaced the target by a wrapper."""
    registered = any(function is hook.function for _, function, _ in HookRegistry._hooks.get(hook.target, ()))
    if not registered or hook.target not in HookRegistry._patched:
        return False
    owner_name, name = hook.target.rsplit(".", 1)
    module_name, class_name = owner_name.rsplit(".", 1)
    owner = getattr(importlib.import_module(module_name), class_name)
    return hasattr(getattr(owner, name), "__wrapped__")
