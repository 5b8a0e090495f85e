"""Lets PyPI's torchvision and torchaudio, which are built for CUDA, be imported with a torch that is built for a CPU.

SGLang imports torchvision at many places, through transformers. The compiled operators of that torchvision need CUDA's
libraries and do not load. The import then fails, because it refers to two operators that do not exist. So we declare
these two before the import. Nothing here calls them.

SGLang uses only the pure Python parts of torchaudio. So we tell torchaudio that it has no compiled operators.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

_SCHEMAS = {
    "nms": "nms(Tensor dets, Tensor scores, float iou_threshold) -> Tensor",
    "qnms": "qnms(Tensor dets, Tensor scores, float iou_threshold) -> Tensor",
}
#: Kept here, because torch forgets the operators when this object is garbage-collected.
_library: object | None = None


def install() -> None:
    """Prepare both imports. Call this before torchvision, torchaudio, transformers or SGLang is imported.

    It does nothing if torch was built for CUDA or ROCm, if there is no such package, or if the operators load. A second
    call does nothing either.
    """
    if _watch in sys.meta_path:
        sys.meta_path.remove(_watch)
    import torch

    if torch.version.cuda or torch.version.hip:
        return
    if "torchvision" not in sys.modules and _library is None and _lacks_operators("torchvision", "_C.so"):
        _declare_operators()
    extension = "torchaudio._extension"
    if extension not in sys.modules and _lacks_operators("torchaudio", "lib/_torchaudio.so"):
        nothing: Any = ModuleType(extension)
        nothing._IS_TORCHAUDIO_EXT_AVAILABLE = nothing._IS_ALIGN_AVAILABLE = False
        nothing.fail_if_no_align = lambda function: function
        sys.modules[extension] = nothing


def _declare_operators() -> None:
    global _library
    import torch

    library = torch.library.Library("torchvision", "FRAGMENT")
    for name, schema in _SCHEMAS.items():
        if not hasattr(torch.ops.torchvision, name):
            library.define(schema)
    _library = library


def _lacks_operators(package: str, library: str) -> bool:
    """Whether this package is installed, and its compiled operators do not load."""
    import torch

    # This finds the package without importing it.
    spec = importlib.util.find_spec(package)
    if spec is None or spec.origin is None:
        return False
    try:
        # The package loads the same file again later, which then does nothing.
        torch.ops.load_library(str(Path(spec.origin).parent / library))
    except OSError:
        return True
    return False


class _Watch:
    """An import finder that finds nothing. When Python asks it for one of the two, it calls `install` first."""

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: object = None) -> None:
        if fullname in ("torchvision", "torchaudio"):
            install()


_watch = _Watch()


def install_on_import() -> None:
    """Call `install` when one of the two packages is imported, if that ever happens.

    A ``.pth`` file calls this whenever a Python starts, so it must do little.
    """
    if "torchvision" not in sys.modules and _watch not in sys.meta_path:
        sys.meta_path.insert(0, _watch)  # type: ignore[arg-type]
