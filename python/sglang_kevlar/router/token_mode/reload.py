"""Applies the workers' new settings to a running router, after a rollout has changed them on every worker."""

from __future__ import annotations

import asyncio
import copy
import inspect
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from sglang.srt.entrypoints import http_server
from sglang.srt.managers.tokenizer_manager import TokenizerManager
from sglang.srt.parser.template_manager import TemplateManager
from sglang.srt.runtime_context import get_context, get_serving

from sglang_kevlar.router.token_mode.resume.channel import TokenModeChannels
from sglang_kevlar.server.calls import ActiveCalls
from sglang_kevlar.upstream.adapter import removed_options

_SOURCE = "sglang_kevlar.workers"
#: how long one reload waits for the responses in flight
WAIT_TIMEOUT_S = 60.0


async def reload_settings(
    manager: Any, calls: ActiveCalls, app: Any, channels: TokenModeChannels, values: Mapping[str, Any]
) -> None:
    """Parse requests with these settings from now on, and read the chat template again.

    The caller relays every new request that depends on the settings until this function returns. If it raises, the
    previous settings stay in force. TimeoutError means that earlier responses are still in flight.
    """
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await calls.wait_for_current()  # a response must not change its parser halfway
    own_template = await asyncio.to_thread(_template_of_model, manager)
    context, templates = get_context(), TemplateManager()
    values = {name: removed_options.current_value(name, value) for name, value in values.items()}
    # The tokenizer manager caches some settings in attributes of the same name.
    cached = {name: value for name, value in values.items() if name in vars(manager)}
    with ExitStack() as rollback:
        rollback.callback(context.override, _SOURCE, **{name: context.config_leaf(name) for name in values})
        rollback.callback(setattr, manager.tokenizer, "chat_template", manager.tokenizer.chat_template)
        rollback.callback(vars(manager).update, {name: vars(manager)[name] for name in cached})
        context.override(_SOURCE, **values)
        manager.tokenizer.chat_template = own_template
        vars(manager).update(cached)
        serving = get_serving()
        templates.initialize_templates(manager, manager.model_path, serving.chat_template, serving.completion_template)
        handlers = _new_handlers(app.state._state, templates)
        channels.renew_model()
        rollback.pop_all()
    http_server.get_global_state().template_manager = templates
    app.state._state.update(handlers)


def _template_of_model(manager: Any) -> Any:
    """The template in the model's files. SGLang overwrites the tokenizer's copy with ``--chat-template``."""
    scratch = object.__new__(TokenizerManager)
    scratch.server_args, scratch.is_generation = manager.server_args, manager.is_generation
    scratch.model_config = copy.copy(manager.model_config)
    scratch.model_config.is_multimodal = False  # a media processor would start a pool of processes
    scratch.init_tokenizer_and_processor()
    return scratch.tokenizer.chat_template


def _new_handlers(state: Mapping[str, Any], templates: TemplateManager) -> dict[str, Any]:
    """Construct SGLang's API handlers again, in their original order, because their constructors cache settings."""
    handlers = {name: handler for name, handler in state.items() if "serving" in name}
    for name, old in handlers.items():
        chat = handlers["openai_serving_chat"]
        known = vars(old) | {"template_manager": templates, "openai_serving_chat": chat, "chat_serving": chat}
        new = type(old)(**{each: known[each] for each in inspect.signature(type(old)).parameters if each in known})
        # Stored responses (--enable-response-store) outlive the reload.
        vars(new).update(
            {each: value for each, value in vars(old).items() if isinstance(value, dict) and "store" in each}
        )
        handlers[name] = new
    return handlers
