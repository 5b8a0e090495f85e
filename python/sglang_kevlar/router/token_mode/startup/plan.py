"""Decides how a frontend starts in front of external workers, and which of their requests it can parse.

It loads the model's configuration, tokenizer and template, as a server's own frontend does. If it cannot load the model
at all, it still serves: a small bundled model takes its place, and all requests are served in relay mode.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from importlib import resources
from typing import TYPE_CHECKING

import msgspec

from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.given_flags import value
from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.router.token_mode.startup import worker_flags
from sglang_kevlar.router.workers.probe import ServerInfo, UnusableWorkerError, served_name
from sglang_kevlar.runtime.launcher.plugins import Parse

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

logger = logging.getLogger(__name__)

#: the bundled model that takes the place of one that cannot be loaded
_PLACEHOLDER_MODEL = resources.files("sglang_kevlar").joinpath("demo", "model")


def as_router(argv: Sequence[str], parse: Parse) -> ServerArgs:
    """Parse the operator's flags while the model is still unknown."""
    return parse([*argv, f"--model-path={_PLACEHOLDER_MODEL}"], False)


def decide(first: Callable[[], Mapping[str, ServerInfo]], argv: Sequence[str], parse: Parse) -> worker_flags.Frontend:
    """``first`` waits for the first worker. ``argv``: the operator's flags for SGLang. Raises LaunchRefusedError."""
    from sglang.srt.server_args import ServerArgs

    try:
        servers = first()
        warnings = worker_flags.differences(servers)
    except UnusableWorkerError as problem:
        raise LaunchRefusedError(str(problem)) from problem
    for warning in warnings:
        logger.warning("%s.", warning)
    info = next(iter(servers.values()))
    chosen = worker_flags.choose(info, argv, ServerArgs)
    used, unread = chosen.argv, chosen.unread
    if not unread.all:
        used, unread = _read(used, unread, parse, info, own_template=value(argv, "--chat-template") is not None)
    if unread.all:
        operators = worker_flags.of_operator(as_router(argv, parse))
        used = [*operators, f"--model-path={_PLACEHOLDER_MODEL}", f"--served-model-name={served_name(info)}"]
    return msgspec.structs.replace(chosen, argv=used, unread=unread)


def _read(
    argv: list[str], unread: Unparsed, parse: Parse, info: ServerInfo, own_template: bool
) -> tuple[list[str], Unparsed]:
    """Read the model's configuration, tokenizer and template, as the frontend will."""
    from sglang.srt.managers.tokenizer_manager import TokenizerManager
    from sglang.srt.parser.template_manager import TemplateManager
    from sglang.srt.runtime_context import get_serving, publish

    try:
        server_args = parse(argv, True)
        publish(server_args, role="tokenizer")
        manager = object.__new__(TokenizerManager)
        manager.server_args = server_args
        manager.init_model_config()
        manager.init_tokenizer_and_processor()
    except (Exception, SystemExit) as error:  # the parser exits on an invalid value
        hint = "; --trust-remote-code runs the code of the model here, too" if info.get("trust_remote_code") else ""
        return argv, msgspec.structs.replace(
            unread, all=f"the servers' model cannot be read here ({_short(error)}){hint}"
        )
    serving = get_serving()
    try:
        TemplateManager().initialize_templates(
            manager, manager.model_path, serving.chat_template, serving.completion_template
        )
    except Exception as error:
        if own_template:
            raise LaunchRefusedError(f"--chat-template {serving.chat_template}: {error}") from error
        argv = [flag for flag in argv if not flag.startswith("--chat-template=")]
        unread = msgspec.structs.replace(
            unread, chat=f"the servers' chat template cannot be used here ({_short(error)})"
        )
    return argv, unread


def _short(error: BaseException) -> str:
    return str(error).partition("\n")[0][:300] or type(error).__name__
