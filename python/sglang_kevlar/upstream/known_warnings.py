"""Hides lines of SGLang's log that mean nothing to anybody. Every process would write them."""

from __future__ import annotations

import logging
import warnings

#: Python's warnings begin with one of these texts.
_WARNINGS = (
    "ORJSONResponse is deprecated",  # SGLang's endpoints use it
    "When constructing TokenizerInfo from a huggingface tokenizer",  # xgrammar finds the stop tokens by itself
    "Warning only once for all operators",  # we put operators in place of torch's on purpose (`sglang_cpu`)
)
#: for each logger, how such lines begin
_LINES = {
    # The launcher has raised this limit as far as it may.
    "sglang.srt.utils.process": ("Fail to set RLIMIT_NOFILE",),
    # The launcher has said that it shuts down, and this would be said of each request that comes later.
    "sglang.srt.managers.tokenizer_manager": ("SIGTERM received. signum=None",),
    "sglang.srt.entrypoints.http_server": ("[http_server] Error: this server is shutting down",),
}
#: The same where no GPU can be used: they say that something for GPUs is missing.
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
#: The loggers above that have another name in SGLang 0.5.
_OLD_NAMES = {"sglang.srt.utils.process": "sglang.srt.utils.common"}
#: On a CPU these loggers warn only of missing kernels.
_LOGGERS_ON_CPU = ("sglang.kernels.jit.utils.arch",)


class _Without(logging.Filter):
    def __init__(self, beginnings: tuple[str, ...]) -> None:
        super().__init__()
        self._beginnings = beginnings

    def filter(self, record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith(self._beginnings)


def silence() -> None:
    """To be called before SGLang is imported, once in a process."""
    import torch

    on_cpu = not (torch.version.cuda or torch.version.hip)
    for message in _WARNINGS + (_WARNINGS_ON_CPU if on_cpu else ()):
        warnings.filterwarnings("ignore", message)
    for name, beginnings in (_LINES | (_LINES_ON_CPU if on_cpu else {})).items():
        for each in {name, _OLD_NAMES.get(name, name)}:
            logging.getLogger(each).addFilter(_Without(beginnings))
    for name in _LOGGERS_ON_CPU if on_cpu else ():
        logging.getLogger(name).setLevel(logging.ERROR)
