"""``python -m sglang_kevlar.demo.fetch MODEL PATIENCE SILENCE`` prints the folder of a model of the Hugging Face hub.

The hub's client keeps the model in its cache. The client's own settings apply: HF_HOME, HF_ENDPOINT, HF_HUB_OFFLINE and
others. With status 1 the last line is the reason why there is no folder.

SIGALRM ends the process when the hub has not answered after PATIENCE seconds, or when nothing of a file has come for
SILENCE seconds. The reason is printed before: no handler would run while the client waits in code that is not Python.
"""

from __future__ import annotations

import signal
import sys
from fnmatch import fnmatch
from pathlib import Path

from sglang_kevlar.runtime.processes.process import die_with_parent

#: What SGLang reads. The repository of a model can have the weights in other formats, too.
_FILES = ("*config.json", "*token*.json", "*.jinja", "model.safetensors")
#: what no model that chats is without
_NEEDED = ("config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors")


def fetch(model: str, patience: int, silence: int) -> str:
    """The folder of ``model``. When the cache has the model, the hub is not asked."""
    from huggingface_hub import HfApi, constants, hf_hub_download, try_to_load_from_cache
    from huggingface_hub.utils.tqdm import tqdm

    class Progress(tqdm):  # type: ignore[misc]
        """The client's own progress bar. It is told of each piece of a file."""

        def update(self, n: float | None = 1) -> bool | None:
            signal.alarm(silence)
            return super().update(n)  # type: ignore[no-any-return]

    cached = try_to_load_from_cache(model, "config.json")
    if isinstance(cached, str) and _is_whole(Path(cached).parent):
        return str(Path(cached).parent)
    _say(f"asking {constants.ENDPOINT} for {model}")
    _allow(patience, f"{constants.ENDPOINT} did not answer within {patience} s")
    files = [file.rfilename for file in HfApi().model_info(model).siblings or ()]
    _say(f"{model} is fetched once, and kept in the cache of the Hugging Face hub")

    def download(file: str, revision: str | None = None) -> Path:
        _allow(silence, f"the hub answers, but nothing of {file} came for {silence} s")
        return Path(hf_hub_download(model, file, revision=revision, tqdm_class=Progress))

    # One by one: `snapshot_download` asks for a listing that mirrors of the hub may not have.
    folder = download("config.json").parent
    for file in files:
        if any(fnmatch(file, pattern) for pattern in _FILES):
            # The folder is named after its commit. The model may change meanwhile.
            download(file, folder.name)
    signal.alarm(0)
    return str(folder)


def _say(text: str) -> None:
    print(f"==> {text}", file=sys.stderr, flush=True)


def _allow(seconds: int, otherwise: str) -> None:
    """End this process in so many seconds, with this as its reason."""
    print(otherwise, flush=True)
    signal.alarm(seconds)


def _is_whole(folder: Path) -> bool:
    """Other programs fetch only the files that they read, such as those of the tokenizer."""
    if not all((folder / file).exists() for file in _NEEDED):
        return False
    template = folder / "chat_template.jinja"
    return template.exists() or '"chat_template"' in (folder / "tokenizer_config.json").read_text(encoding="utf-8")


def main() -> int:
    """Returns the exit status."""
    die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        print(fetch(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
    except Exception as problem:  # whatever it is, the demo has another model
        print((str(problem).strip() or type(problem).__name__).splitlines()[0])
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
