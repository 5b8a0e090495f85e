"""Suppresses harmless SGLang warnings and log lines, which every process would otherwise repeat."""

from __future__ import annotations

import logging
import warnings

#: prefixes of the suppressed Python warnings
_WARNINGS = (
    "ORJSONResponse is deprecated",  # SGLang's endpoints use it
    "Duplicate Operation ID",  # of each SGLang route with several methods, when a router reads /openapi.json
    "When constructing TokenizerInfo from a huggingface tokenizer",  # xgrammar finds the stop tokens by itself
    "Warning only once for all operators",  # `sglang_cpu` overrides torch operators on purpose
)
#: prefixes of the suppressed log lines, by logger
_LINES = {
    # The launcher has already raised this limit as far as it can.
    "sglang.srt.utils.process": ("Fail to set RLIMIT_NOFILE",),
    # The launcher has already logged the shutdown, and the second line would repeat for each later request.
    "sglang.srt.managers.tokenizer_manager": ("SIGTERM received. signum=None",),
    "sglang.srt.entrypoints.http_server": ("[http_server] Error: this server is shutting down",),
}
#: Suppressed only in builds without GPU support, where they report missing GPU features.
_WARNINGS_ON_CPU = ("Only CUDA", "Triton is not supported on current platform")
_LINES_ON_CPU = {
    "sglang.srt.models.registry": ("Ignore import error when loading sglang.srt.models.inkling",),
    "sglang.srt.managers.multimodal_processor": (
        "Ignore import error when loading sglang.srt.multimodal.processors.inkling",
    ),
    "sglang.srt.arg_groups.attention_hook": ("Cuda graph is disabled because of using torch native",),
    "sglang.srt.distributed.parallel_state": ("Setup Custom allreduce failed with ",),
    "sglang.srt.model_executor.model_runner_components.cuda_graph_setup": ("Disable prefill CUDA graph because ",),
}
#: On a CPU these loggers warn only of missing kernels.
_LOGGERS_ON_CPU = ("sglang.kernels.jit.utils.arch",)


class _PrefixFilter(logging.Filter):
    def __init__(self, prefixes: tuple[str, ...]) -> None:
        super().__init__()
        self._prefixes = prefixes

    def filter(self, record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith(self._prefixes)


def silence() -> None:
    """Install the filters. Call this once in each process, before SGLang is imported."""
    import torch

    on_cpu = not (torch.version.cuda or torch.version.hip)
    for message in _WARNINGS + (_WARNINGS_ON_CPU if on_cpu else ()):
        warnings.filterwarnings("ignore", message)
    for name, prefixes in (_LINES | (_LINES_ON_CPU if on_cpu else {})).items():
        logging.getLogger(name).addFilter(_PrefixFilter(prefixes))
    for name in _LOGGERS_ON_CPU if on_cpu else ():
        logging.getLogger(name).setLevel(logging.ERROR)
