"""Forks a scripted SGLang server for each line ``FAMILY PORT FOLDER`` on a Unix socket, and replies with its pid.

``PUT /script`` sets what the model can write, and ``GET /script`` returns its log (`kevlar_testing.scripted.model`).
"""

import asyncio
import json
import os
import re
import signal
import socket
import sys
import time
import traceback
import uuid
from pathlib import Path

from kevlar_testing.scripted import downloads
from kevlar_testing.scripted.families import FAMILIES, Family
from kevlar_testing.scripted.model import CUE, Script

sys.path.append(str(downloads.packages()))

import sglang_kevlar.runtime.stock  # noqa: F401

# isort: split
import sglang.srt.entrypoints.openai.serving_responses  # noqa: F401
import transformers.tokenization_mistral_common  # noqa: F401
from fastapi import Request
from sglang.srt.entrypoints import engine, http_server
from sglang.srt.managers.tokenizer_manager import TokenizerManager
from sglang.srt.server_args import prepare_server_args
from tokenizers import AddedToken, Tokenizer

CONTEXT_TOKENS = 131072
BASE_CONFIG = json.loads(downloads.base_file("config.json").read_text()) | {"max_position_embeddings": CONTEXT_TOKENS}
BASE_TOKENIZER = downloads.base_file("tokenizer.json")


def write_model(family: Family, folder: Path) -> None:
    """A model's folder without weights."""
    if family.is_tekken:
        from mistral_common.tokens.tokenizers.base import SpecialTokens

        # The vocabulary that the package ships is older than reasoning, so it gets the current control tokens.
        tekken = json.loads((downloads.packages() / "mistral_common/data/tekken_240911.json").read_text())
        del tekken["image"]
        tekken["config"]["version"] = "v13"
        tokens = enumerate(token.value for token in SpecialTokens)
        tekken["special_tokens"] = [{"rank": rank, "token_str": text, "is_control": True} for rank, text in tokens]
        files = {"tekken.json": tekken, "config.json": BASE_CONFIG | {"vocab_size": 131072}}
    else:
        template = family.template and downloads.template(family.template)
        tokenizer = Tokenizer.from_file(str(BASE_TOKENIZER))
        special = {family.bos, family.eos, *family.special_tokens, *re.findall(r"<\|[a-z_]+\|>", template or "")}
        for text in sorted(special | {*family.added_tokens}):
            tokenizer.add_tokens([AddedToken(text, special=text not in family.added_tokens, normalized=False)])
        tokenizer.save(str(folder / "tokenizer.json"))
        ids = {"vocab_size": tokenizer.get_vocab_size(), "eos_token_id": tokenizer.token_to_id(family.eos)}
        settings = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": family.bos, "eos_token": family.eos}
        files = {"config.json": BASE_CONFIG | ids, "tokenizer_config.json": settings | {"chat_template": template}}
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))


class ScriptedManager(TokenizerManager):
    """Answers each request itself, so the server has neither a scheduler nor a detokenizer."""

    family: Family
    script = Script()

    async def get_internal_state(self):
        return [{}]

    async def get_loads(self, *_, **__):
        return []

    def abort_request(self, *_, **__):
        pass

    def create_abort_task(self, *_, **__):
        return None

    def _encode(self, text):
        if not self.family.is_tekken:
            return self.tokenizer.encode(text, add_special_tokens=False)
        parts = re.split(f"({'|'.join(map(re.escape, self.family.special_tokens))})", text)
        return [
            token
            for part in filter(None, parts)
            for token in (
                [self.tokenizer.convert_tokens_to_ids(part)]
                if part in self.family.special_tokens
                else self.tokenizer.encode(part, add_special_tokens=False)
            )
        ]

    def _output(self, prompt_ids, params):
        if forced := [int(token) for token, bias in (params.get("logit_bias") or {}).items() if bias >= 100]:
            return forced
        prompt = self.tokenizer.decode(prompt_ids, skip_special_tokens=False)
        if CUE not in prompt:
            return self._encode(self.family.output("A greeting needs no thought.", "Hello!"))
        for marker in self.family.special_tokens if self.family.is_tekken else ():
            if prompt.count(marker) != prompt_ids.count(self.tokenizer.convert_tokens_to_ids(marker)):
                prompt += f" ({marker} is spelled in letters)"
        return self._encode(self.script.continuation(prompt))

    async def generate_request(self, obj, request=None, *_, **__):
        tokenizer, params = self.tokenizer, obj.sampling_params or {}
        prompt = tokenizer.encode(obj.text, add_special_tokens=False) if obj.input_ids is None else obj.input_ids
        tokens = [*self._output(list(prompt), params), tokenizer.eos_token_id]
        finish = {"type": "stop", "matched": tokenizer.eos_token_id}
        if (limit := params.get("max_new_tokens")) is not None and limit < len(tokens):
            tokens, finish = tokens[:limit], {"type": "length", "length": limit}
        meta = {"id": obj.rid if isinstance(obj.rid, str) else uuid.uuid4().hex, "prompt_tokens": len(prompt)}
        meta |= {"reasoning_tokens": 0, "cached_tokens": 0, "weight_version": "default"}
        for count in [*(range(1, len(tokens), self.script.tokens_per_event) if obj.stream else ()), len(tokens)]:
            is_last = count == len(tokens)
            shown = tokens[: count - (is_last and finish["type"] == "stop")]
            text = tokenizer.decode(shown, skip_special_tokens=params.get("skip_special_tokens", True))
            await asyncio.sleep(0)
            self.last_receive_tstamp = time.time()
            yield {
                "text": text if is_last else text.rstrip("\N{REPLACEMENT CHARACTER}"),
                "output_ids": tokens[:count],
                "meta_info": meta | {"completion_tokens": count, "finish_reason": finish if is_last else None},
            }


@http_server.app.put("/script", include_in_schema=False)
async def set_script(request: Request):
    ScriptedManager.script = Script(**await request.json())


@http_server.app.get("/script", include_in_schema=False)
async def take_log():
    log, ScriptedManager.script.log = ScriptedManager.script.log, []
    return log


def serve(name: str, port: str, folder: str) -> None:
    family = ScriptedManager.family = FAMILIES[name]
    write_model(family, Path(folder))
    flags = ["--model-path", folder, "--served-model-name", "model", "--port", port, "--device", "cpu"]
    flags += ["--skip-server-warmup", "--log-level", "warning"]
    for flag, parser in (
        ("--reasoning-parser", family.reasoning_parser),
        ("--tool-call-parser", family.tool_call_parser),
    ):
        flags += [flag, "auto" if family.is_detected else parser] if parser else []
    engine.load_plugins()
    args = prepare_server_args(flags)
    args.resolve_once()
    engine.resolve_auto_parsers(args)
    engine.publish(args, role="tokenizer")
    ports = engine.PortArgs.init_new(args)
    manager, templates = engine.init_tokenizer_manager(args, ports, ScriptedManager)
    if family.model_type:
        manager.model_config.hf_config.model_type = family.model_type
    manager.max_req_len = manager.max_req_input_len = CONTEXT_TOKENS - 6
    manager.startup_time = None
    http_server._freeze_gc_after_server_warmup = lambda _: None  # which would ask the scheduler
    scheduler_info = {"max_total_num_tokens": 8 * CONTEXT_TOKENS, "max_req_input_len": manager.max_req_input_len}
    http_server._setup_and_run_http_server(args, manager, templates, ports, [scheduler_info], None)


def main() -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(sys.argv[1] + ".new")
    listener.listen()
    os.rename(sys.argv[1] + ".new", sys.argv[1])
    while True:
        connection, _ = listener.accept()
        name, port, folder = connection.makefile().readline().strip().split(maxsplit=2)
        if (pid := os.fork()) == 0:
            log = os.open(f"{folder}/log", os.O_WRONLY | os.O_CREAT)
            os.dup2(log, 1)
            os.dup2(log, 2)
            try:
                serve(name, port, folder)
            except BaseException:
                traceback.print_exc()
            os._exit(1)
        connection.sendall(str(pid).encode())
        connection.close()


if __name__ == "__main__":
    main()
