"""``python -m sglang_kevlar.demo.fetch MODEL CONNECT_TIMEOUT STALL_TIMEOUT``: download a model, print its directory.

The model goes into the cache of the Hugging Face Hub client, whose settings apply: HF_HOME, HF_ENDPOINT, HF_HUB_OFFLINE
and others. On failure, the last line of stdout is the reason.

SIGALRM kills the process if the Hub has not responded within CONNECT_TIMEOUT seconds, or if a download stalls for
STALL_TIMEOUT seconds. That reason is printed in advance, because no handler runs while the client waits in native code.
"""

from __future__ import annotations

import signal
import sys
from fnmatch import fnmatch
from pathlib import Path

from sglang_kevlar.runtime.processes.process import die_with_parent

#: The files that SGLang reads. A model's repository may also have the weights in other formats.
_FILES = ("*config.json", "*token*.json", "*.jinja", "model.safetensors")
#: The files that every chat model has.
_REQUIRED_FILES = ("config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors")


def fetch(model: str, connect_timeout: int, stall_timeout: int) -> str:
    """Return the directory of ``model``. If the model is cached, the Hub is not contacted."""
    from huggingface_hub import HfApi, constants, hf_hub_download, try_to_load_from_cache
    from huggingface_hub.utils.tqdm import tqdm

    class Progress(tqdm):  # type: ignore[misc]
        """The Hub client's progress bar, which re-arms the stall timeout for each chunk."""

        def update(self, n: float | None = 1) -> bool | None:
            signal.alarm(stall_timeout)
            return super().update(n)  # type: ignore[no-any-return]

    cached = try_to_load_from_cache(model, "config.json")
    if isinstance(cached, str) and _is_complete(Path(cached).parent):
        return str(Path(cached).parent)
    _log(f"asking {constants.ENDPOINT} for {model}")
    _set_timeout(connect_timeout, f"{constants.ENDPOINT} did not respond within {connect_timeout} s")
    files = [file.rfilename for file in HfApi().model_info(model).siblings or ()]
    _log(f"downloading {model} into the Hugging Face cache (first run only)")

    def download(file: str, revision: str | None = None) -> Path:
        _set_timeout(stall_timeout, f"the Hub is reachable, but the download of {file} stalled for {stall_timeout} s")
        return Path(hf_hub_download(model, file, revision=revision, tqdm_class=Progress))

    # Download file by file: `snapshot_download` needs a listing that mirrors of the Hub may not have.
    folder = download("config.json").parent
    for file in files:
        if any(fnmatch(file, pattern) for pattern in _FILES):
            # The directory is named after its commit. Pin that revision, because the model may change meanwhile.
            download(file, folder.name)
    signal.alarm(0)
    return str(folder)


def _log(text: str) -> None:
    print(f"==> {text}", file=sys.stderr, flush=True)


def _set_timeout(seconds: int, reason: str) -> None:
    """Print the reason for a timeout, and arm SIGALRM to kill this process in ``seconds``."""
    print(reason, flush=True)
    signal.alarm(seconds)


def _is_complete(folder: Path) -> bool:
    """Whether the cached model is complete. Other programs may have downloaded only some files, like the tokenizer."""
    if not all((folder / file).exists() for file in _REQUIRED_FILES):
        return False
    template = folder / "chat_template.jinja"
    return template.exists() or '"chat_template"' in (folder / "tokenizer_config.json").read_text(encoding="utf-8")


def main() -> int:
    """Returns the exit status."""
    die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        print(fetch(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
    except Exception as error:  # on any error, the demo falls back to the built-in model
        print((str(error).strip() or type(error).__name__).splitlines()[0])
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
