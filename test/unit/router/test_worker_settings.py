"""Which settings a router adopts from its workers, and what it does when they change."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest
import sglang
from sglang.srt.arg_groups.arg_utils import namespace_of
from sglang.srt.server_args import ServerArgs

from kevlar_testing.fakes.mock_worker import StandIn
from sglang_kevlar.config.plan import KevlarArgs, Unparsed
from sglang_kevlar.router.token_mode.startup.worker_flags import choose
from sglang_kevlar.router.workers import release, settings
from sglang_kevlar.router.workers.server_info import facts_of

#: Settings that SGLang's endpoints read, but that belong to the router itself or that the worker applies.
NOT_FOR_PARSING = """
    tool_server trust_remote_code disaggregation_mode page_size tp_size dp_size speculative_algorithm dllm_algorithm
    asr_max_buffer_seconds
""".split()  # noqa: SIM905


def test_setting_added_by_a_later_release_is_adopted() -> None:
    namespaces = {"new_for_chats": "serving", "new_for_images": "mm", "new_kernel": "exec.kernel", "api_key": "serving"}
    assert settings.taken(namespaces) == ["new_for_chats", "new_for_images"]


def test_settings_of_the_workers_own_ports_and_devices_are_not_adopted() -> None:
    names = "plaintext_listener_routes mm_preprocessing_device mm_decode_slots kv_cache_dtype_skip_layers"
    assert settings.taken(dict.fromkeys(names.split(), "serving")) == []


def test_every_setting_that_sglangs_endpoints_read_is_adopted() -> None:
    namespaces = namespace_of(ServerArgs)
    endpoints = Path(sglang.__file__).parent / "srt/entrypoints"
    read = {
        name
        for folder in ("openai", "anthropic", "ollama")
        for file in (endpoints / folder).rglob("*.py")
        for name in re.findall(r"(?:get_\w+\(\)(?:\.\w+)?|server_args)\.(\w+)", file.read_text(encoding="utf-8"))
    }
    assert "enable_cache_report" in read
    assert read & namespaces.keys() - {*settings.taken(namespaces), *NOT_FOR_PARSING} == set()


def test_flag_with_several_values_and_choices_is_adopted() -> None:
    info = {"model_path": "org/m", "enable_lora": True, "max_lora_rank": 8, "lora_target_modules": ["q_proj", "v_proj"]}
    chosen = choose(info, [], ServerArgs)
    assert chosen.unread == Unparsed() and "--lora-target-modules q_proj v_proj" in " ".join(chosen.argv)
    assert "x_proj" in choose({**info, "lora_target_modules": ["q_proj", "x_proj"]}, [], ServerArgs).unread.all


def test_the_order_in_which_a_worker_reports_a_set_is_no_difference() -> None:
    used = {"lora_target_modules": ["v_proj", "q_proj"], "lora_paths": ["a", "b"]}
    assert not settings.changed(used, {"lora_target_modules": ["q_proj", "v_proj"]})
    assert settings.changed(used, {"lora_target_modules": ["q_proj"], "lora_paths": ["b", "a"]}) == [*used]


def test_the_operators_own_flags_and_the_models_path_are_not_compared_later() -> None:
    info = {"model_path": "org/m", "context_length": 5, "reasoning_parser": "qwen3", "tp_size": 2}
    assert choose(info, ["--context-length", "7"], ServerArgs).settings == {"reasoning_parser": "qwen3"}


def test_only_the_operators_own_limit_makes_refusals_final() -> None:
    info = {"model_path": "org/m", "context_length": 5}
    assert choose(info, ["--allowed-media-domains", "a.example"], ServerArgs).has_own_limits
    assert not choose(info, ["--chat-template", "chatml"], ServerArgs).has_own_limits
    assert choose(info, ["--chat-template", "chatml"], ServerArgs).has_own_settings
    assert not choose(info, ["--tokenizer-path", "copy", "--port", "1"], ServerArgs).has_own_settings


def test_changed_setting_affects_only_the_requests_that_depend_on_it() -> None:
    used = {"chat_template": "a", "tool_call_parser": "qwen", "allow_auto_truncate": False}
    same, chat, tools, everything = (
        settings.outdated(used, change)
        for change in ({}, {"chat_template": "b"}, {"tool_call_parser": None}, {"allow_auto_truncate": True})
    )
    assert settings.outdated_for_any([same, same]) == Unparsed()
    assert settings.outdated_for_any([same, tools, chat]) == Unparsed(chat=chat.chat, tools=tools.tools)
    assert "--allow-auto-truncate" in settings.outdated_for_any([same, everything]).all
    assert settings.changed({"served_model_name": "/a"}, {"served_model_name": "/b", "model_path": "/b"}) == []


@pytest.mark.io
async def test_release_mismatch_names_the_install_command() -> None:
    assert release.mismatch("1.0.1", {"version": "1.0.1+cu130"}) == ""
    assert "install-engine --sglang 1.0.2" in release.mismatch("1.0.1", {"version": "1.0.2"})
    assert "a router can match 1.0.1, 1.0.2" in release.mismatch("1.0.1", {"version": "0.5.23"})
    assert "Rust server" in release.mismatch("1.0.1", {"version": "1.0.1", "frontend": "rust"})

    async def check() -> list[str]:
        worker = await StandIn(info={"version": "1.0.2"}).start()
        lines = await asyncio.to_thread(release.check, "1.0.1", KevlarArgs(worker_urls=(worker.url,)), None)
        await worker.die()
        return lines

    (line,) = await check()
    assert "install-engine --sglang 1.0.2" in line


@pytest.mark.parametrize(("sizes", "ranks"), [({}, 1), ({"dp_size": 4}, 4), ({"dp_size": 1, "attn_dp_size": 8}, 8)])
def test_each_dp_rank_adds_to_the_capacity_of_a_worker(sizes: dict[str, int], ranks: int) -> None:
    facts = facts_of({"model_path": "m", "max_total_num_tokens": 1000, **sizes})
    assert (facts.ranks, facts.capacity) == (ranks, 1000 * ranks)
