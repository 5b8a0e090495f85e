"""Model families: the chat template and SGLang's parsers of each, and how the scripted model writes a turn."""

# ruff: noqa: RUF001 (DeepSeek's markers have full-width bars)

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from kevlar_testing.scripted import downloads

#: the name of a tool, and its arguments
Call = tuple[str, dict[str, Any]]


@dataclass(frozen=True)
class Family:
    #: see `downloads.template`; None if SGLang or the tokenizer has its own encoder
    template: str | None
    reasoning_parser: str | None = None
    tool_call_parser: str | None = None
    #: the output after the generation prompt, with ``{reasoning}`` and ``{content}``
    text: str = "{content}"
    #: what follows the content if the model calls tools
    calls: Callable[[Sequence[Call]], str] | None = None
    #: the output before ``calls``, if it is not `text`
    text_before_calls: str | None = None
    #: the end of an output after its content or its calls, before the EOS token
    end: str = ""
    has_parallel_calls: bool = True
    #: the fields of a chat request that turn reasoning on
    thinking: Mapping[str, Any] = field(default_factory=dict)
    #: markers that are single tokens: those that the detokenizer keeps, and those that it can skip
    added_tokens: tuple[str, ...] = ()
    special_tokens: tuple[str, ...] = ()
    bos: str = "<|im_start|>"
    eos: str = "<|im_end|>"
    #: SGLang chooses some code by the ``model_type`` of the model's config
    model_type: str | None = None
    #: whether the tokenizer is a ``tekken.json``, which never turns text into control tokens
    is_tekken: bool = False
    #: Whether ``auto`` finds the parsers in the template, so that the server is started with ``auto``. For the other
    #: families it needs the checkpoint's config or vocabulary, or has no rule.
    is_detected: bool = False
    #: a pattern and its replacement, if the template writes a call in another way than the model
    templates_form: tuple[str, str] | None = None

    def in_templates_form(self, output: str) -> str:
        return re.sub(*self.templates_form, output) if self.templates_form else output

    def output(self, reasoning: str, content: str, calls: Sequence[Call] = ()) -> str:
        text = self.text if not calls or self.text_before_calls is None else self.text_before_calls
        written_calls = self.calls(calls if self.has_parallel_calls else calls[:1]) if calls and self.calls else ""
        return text.format(reasoning=reasoning, content=content) + written_calls + self.end


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _plain(value: Any) -> str:
    return value if isinstance(value, str) else _json(value)


def _each(call: str, argument: str = "", start: str = "", separator: str = "", end: str = "") -> Callable[..., str]:
    """``call`` and ``argument`` are format strings for one call, and for each of its arguments."""

    def write_call(index: int, name: str, values: dict[str, Any]) -> str:
        arguments = "".join(
            argument.format(
                key=key, value=_plain(value), is_string=_json(is_string), type=("number", "string")[is_string]
            )
            for key, value in values.items()
            for is_string in [isinstance(value, str)]
        )
        return call.format(name=name, index=index, number=index + 1, json=_json(values), arguments=arguments)

    return lambda calls: start + separator.join(write_call(at, *one) for at, one in enumerate(calls)) + end


def _rendered(template: str, first: str, last: str, start: str = "", end: str = "") -> Callable[..., str]:
    """Calls as ``template`` writes them, from the marker ``first`` to the marker ``last``."""

    def write(calls: Sequence[Call]) -> str:
        from transformers.utils.chat_template_utils import render_jinja_template  # takes seconds

        listed = [
            {"id": f"call{at:05}", "type": "function", "function": {"name": name, "arguments": values}}
            for at, (name, values) in enumerate(calls)
        ]
        turn = {"role": "assistant", "content": "", "reasoning_content": "", "tool_calls": listed}
        conversation = [{"role": "user", "content": "<question>"}, turn]
        tokens = {"bos_token": "<s>", "eos_token": "</s>"}
        (text,), _ = render_jinja_template([conversation], [], chat_template=downloads.template(template), **tokens)
        text = text.rpartition("<question>")[2]
        return start + text[text.index(first) : text.rindex(last) + len(last)] + end

    return write


def _glm_calls(newline: str) -> Callable[..., str]:
    argument = f"<arg_key>{{key}}</arg_key>{newline}<arg_value>{{value}}</arg_value>{newline}"
    return _each(f"{newline}<tool_call>{{name}}{newline}{{arguments}}</tool_call>", argument)


def _dsml_calls(block: str, space: str = "") -> Callable[..., str]:
    tag = f"｜DSML｜{space}"
    call = f'<{tag}invoke name="{{name}}">\n{{arguments}}</{tag}invoke>\n'
    argument = f'<{tag}parameter name="{{key}}" string="{{is_string}}">{{value}}</{tag}parameter>\n'
    return _each(call, argument, start=f"\n\n<{tag}{block}>\n", end=f"</{tag}{block}>")


def _thinking(name: str) -> dict[str, Any]:
    return {"chat_template_kwargs": {name: True}}


_THINK = ("<think>", "</think>")
_TOOL_CALL = ("<tool_call>", "</tool_call>")
_OPENED = "{reasoning}</think>{content}"
_OPENED_WITH_LINES = "{reasoning}\n</think>\n\n{content}"

_QWEN35 = Family(
    *("qwen3_5_think", "qwen3", "qwen3_coder", _OPENED_WITH_LINES),
    _rendered("qwen3_5_think", *_TOOL_CALL, "\n\n"),
    added_tokens=(*_THINK, *_TOOL_CALL),
    is_detected=True,
)
_NEMOTRON = replace(
    _QWEN35,
    template="nemotron_3_super",
    reasoning_parser="nemotron_3",
    text="{reasoning}\n</think>\n{content}",
    calls=_rendered("nemotron_3_super", *_TOOL_CALL, "\n", "\n"),
)
_STEP = replace(
    _QWEN35,
    template="StepFun3.5-Flash",
    reasoning_parser="step3p5",
    tool_call_parser="step3p5",
    text=_NEMOTRON.text,
    calls=_rendered("StepFun3.5-Flash", *_TOOL_CALL),
    is_detected=False,
)
_DEEPSEEK_CALL = ("<｜tool▁calls▁begin｜>", "<｜tool▁call▁begin｜>", "<｜tool▁sep｜>", "<｜tool▁call▁end｜>")
_DEEPSEEK = Family(
    None,
    text=_OPENED,
    thinking=_thinking("thinking"),
    added_tokens=(*_THINK, *_DEEPSEEK_CALL, "<｜tool▁calls▁end｜>", "<｜User｜>", "<｜Assistant｜>", "｜DSML｜"),
    bos="<｜begin▁of▁sentence｜>",
    eos="<｜end▁of▁sentence｜>",
)
_GLM = Family(
    *("GLM-4.7-Flash", "glm45", "glm47", _OPENED, _glm_calls("")),
    added_tokens=(*_THINK, *_TOOL_CALL, "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"),
    eos="<|user|>",
    is_detected=True,
)
_KIMI_CALL = "<|tool_call_begin|>functions.{name}:{index}<|tool_call_argument_begin|>{json}<|tool_call_end|>"
_KIMI_SECTION = ("<|tool_calls_section_begin|>", "<|tool_calls_section_end|>")
_MINIMAX = Family(
    *("MiniMax-M2", "minimax", "minimax-m2", _OPENED_WITH_LINES),
    _each(
        '<invoke name="{name}">\n{arguments}</invoke>\n',
        '<parameter name="{key}">{value}</parameter>\n',
        start="\n<minimax:tool_call>\n",
        end="</minimax:tool_call>",
    ),
    added_tokens=(*_THINK, "<minimax:tool_call>", "</minimax:tool_call>"),
    special_tokens=("]~b]", "]~!b["),
    eos="[e~[",
    is_detected=True,
)
_M3 = "]<]minimax[>["
_MISTRAL = Family(
    *("mistralai-Ministral-3-14B-Reasoning-2512", "mistral", "mistral", "[THINK]{reasoning}[/THINK]{content}"),
    _each("[TOOL_CALLS]{name}[ARGS]{json}"),
    thinking={"reasoning_effort": "high"},
    special_tokens=("[INST]", "[/INST]", "[THINK]", "[/THINK]", "[TOOL_CALLS]", "[ARGS]"),
    bos="<s>",
    eos="</s>",
)
_HARMONY_REASONING = "<|channel|>analysis<|message|>{reasoning}<|end|><|start|>assistant"
_INKLING = Family(
    *("thinkingmachines-Inkling", "inkling", "inkling"),
    "<|content_thinking|>{reasoning}<|end_message|><|message_model|><|content_text|>{content}<|end_message|>",
    _rendered("thinkingmachines-Inkling", "<|message_model|>write_file", "<|end_message|>"),
    eos="<|content_model_end_sampling|>",
)

FAMILIES = {
    "qwen3": replace(
        _QWEN35,
        template="qwen3",
        tool_call_parser="qwen",
        text=f"<think>\n{_OPENED_WITH_LINES}",
        calls=_each('\n<tool_call>\n{{"name": "{name}", "arguments": {json}}}\n</tool_call>'),
    ),
    "qwen3.5": _QWEN35,
    "qwen3.8": replace(
        _QWEN35,
        template="qwen3_8",
        reasoning_parser="qwen4",
        tool_call_parser="qwen4",
        calls=_rendered("qwen3_8", *_TOOL_CALL, "\n\n"),
    ),
    "qwen4": replace(
        _QWEN35,
        template="qwen3_6",
        reasoning_parser="qwen4",
        calls=_rendered("qwen3_6", *_TOOL_CALL, "\n\n"),
        is_detected=False,
    ),
    "nemotron-3": _NEMOTRON,
    "step-3.5": _STEP,
    # No template of these is public. Each gets one that writes calls in the format of its parser.
    "granite-4.2": replace(_NEMOTRON, tool_call_parser="granite_toolcall_parser", is_detected=False),
    "step-5": replace(_STEP, tool_call_parser="step5"),
    "flint": replace(_GLM, tool_call_parser="flint", is_detected=False),
    "deepseek-r1": replace(
        _DEEPSEEK,
        template="deepseek-ai-DeepSeek-R1-Distill-Llama-8B",
        reasoning_parser="deepseek-r1",
        text=_OPENED_WITH_LINES,
        thinking={},
    ),
    "deepseek-v3": replace(
        _DEEPSEEK,
        template="deepseekv3_training",
        reasoning_parser="deepseek-r1",
        tool_call_parser="deepseekv3",
        text=_OPENED_WITH_LINES,
        calls=_each(
            "{1}function{2}{{name}}\n```json\n{{json}}\n```{3}".format(*_DEEPSEEK_CALL),
            start=_DEEPSEEK_CALL[0],
            separator="\n",
            end="<｜tool▁calls▁end｜>",
        ),
        thinking={},
    ),
    "deepseek-v3.1": replace(
        _DEEPSEEK,
        template="deepseek-ai-DeepSeek-V3.1",
        reasoning_parser="deepseek-v3",
        tool_call_parser="deepseekv31",
        calls=_each(
            "{1}{{name}}{2}{{json}}{3}".format(*_DEEPSEEK_CALL), "", _DEEPSEEK_CALL[0], "", "<｜tool▁calls▁end｜>"
        ),
    ),
    "deepseek-v3.2": replace(
        _DEEPSEEK, reasoning_parser="deepseek-v3", tool_call_parser="deepseekv32", calls=_dsml_calls("function_calls")
    ),
    "deepseek-v4": replace(
        _DEEPSEEK, reasoning_parser="deepseek-v4", tool_call_parser="deepseekv4", calls=_dsml_calls("tool_calls")
    ),
    "deepseek-v4.1": replace(
        _DEEPSEEK,
        reasoning_parser="deepseek-v41",
        tool_call_parser="deepseekv41",
        calls=_dsml_calls("calls", " "),
        special_tokens=("<｜System｜>",),
    ),
    "glm-4.6": replace(
        _GLM,
        template="GLM-4.6",
        tool_call_parser="glm",
        text="\n<think>{reasoning}</think>\n{content}",
        calls=_glm_calls("\n"),
    ),
    "glm-4.7": _GLM,
    "glm-5.3": replace(_GLM, template="glm5_3"),
    "kimi-k2": Family(
        *("moonshotai-Kimi-K2", "kimi_k2", "kimi_k2", f"<think>{_OPENED}"),
        _each(_KIMI_CALL, start=_KIMI_SECTION[0], end=_KIMI_SECTION[1]),
        added_tokens=(
            *_THINK,
            *_KIMI_SECTION,
            "<|tool_call_begin|>",
            "<|tool_call_argument_begin|>",
            "<|tool_call_end|>",
        ),
    ),
    "kimi-k3": Family(
        *("Kimi-K3", "kimi_k3", "kimi_k3"),
        "{reasoning}<|close|>think<|sep|><|open|>response<|sep|>{content}<|close|>response<|sep|>",
        _rendered("Kimi-K3", "<|open|>tools", "<|close|>tools<|sep|>"),
        end="<|close|>message<|sep|>",
        special_tokens=("<|open|>", "<|close|>", "<|sep|>"),
        eos="<|end_of_msg|>",
    ),
    "gpt-oss": Family(
        *("openai-gpt-oss-120b", "gpt-oss", "gpt-oss", _HARMONY_REASONING + "<|channel|>final<|message|>{content}"),
        _each("<|channel|>commentary to=functions.{name} <|constrain|>json<|message|>{json}<|call|>"),
        text_before_calls=_HARMONY_REASONING,
        has_parallel_calls=False,
        special_tokens=("<|constrain|>", "<|call|>"),
        eos="<|return|>",
        model_type="gpt_oss",
        templates_form=(r"<\|channel\|>commentary( to=\S+) <\|constrain\|>", r"\1<|channel|>commentary "),
        is_detected=True,
    ),
    "minimax-m2": _MINIMAX,
    "minimax-m2-append": replace(_MINIMAX, reasoning_parser="minimax-append-think", is_detected=False),
    "minimax-m3": replace(
        _MINIMAX,
        template="MiniMax-M3",
        reasoning_parser="minimax-m3",
        tool_call_parser="minimax-m3",
        text="<mm:think>{reasoning}</mm:think>{content}",
        calls=_rendered("MiniMax-M3", f"{_M3}<tool_call>", f"{_M3}</tool_call>"),
        added_tokens=("<mm:think>", "</mm:think>", _M3, *_TOOL_CALL),
        model_type="minimax_m3_vl",
    ),
    "llama-3.3": Family(
        "meta-llama-Llama-3.3-70B-Instruct",
        tool_call_parser="llama3",
        calls=_each('{{"name": "{name}", "parameters": {json}}}'),
        text_before_calls="",
        has_parallel_calls=False,
        bos="<|begin_of_text|>",
        eos="<|eot_id|>",
    ),
    "gemma-3": Family("gemma3", special_tokens=("<start_of_turn>",), bos="<bos>", eos="<end_of_turn>"),
    "gemma-4": Family(
        *(
            "google-gemma-4-31B-it",
            "gemma4",
            "gemma4",
            "<|channel>thought\n{reasoning}<channel|>{content}",
            _rendered("google-gemma-4-31B-it", "<|tool_call>", "<tool_call|>"),
        ),
        thinking=_thinking("enable_thinking"),
        special_tokens=(
            *("<|turn>", "<|channel>", "<channel|>", "<|tool_call>", "<tool_call|>", '<|"|>'),
            *("<|tool_response>", "<tool_response|>"),
        ),
        bos="<bos>",
        eos="<turn|>",
        model_type="gemma4",
        is_detected=True,
    ),
    "mistral": _MISTRAL,
    "mistral-large-4": replace(_MISTRAL, template="mistral_large_4", is_detected=True),
    # With this vocabulary SGLang refuses tools and ``reasoning_effort``, so only a chat can keep the markers.
    "mistral-tekken": replace(
        _MISTRAL, template=None, calls=None, thinking={"skip_special_tokens": False}, is_tekken=True
    ),
    "mistral-tekken-instruct": replace(
        _MISTRAL, template=None, reasoning_parser=None, text="{content}", calls=None, thinking={}, is_tekken=True
    ),
    "muse": Family(
        *("muse-glimmer", "muse", "muse"),
        " to=self<|message|>{reasoning}<|eom|><|start|>assistant to=user<|message|>{content}",
        _each(
            ' to={name}<|message|><atem:function_calls>\n<atem:invoke name="{name}">\n{arguments}</atem:invoke>\n'
            "</atem:function_calls>",
            '<atem:parameter name="{key}">{value}</atem:parameter>\n',
            separator="<|eom|><|start|>assistant",
        ),
        text_before_calls=" to=self<|message|>{reasoning}<|eom|><|start|>assistant",
        eos="<|eot|>",
    ),
    "muse-spark": Family(
        *("muse_spark", "muse", "muse"),
        " to=self<|message|>{reasoning}<|eom|><|start|>assistant to=user<|message|>{content}",
        _rendered("muse_spark", " to=write_file", "</atem:function_calls>"),
        text_before_calls=" to=self<|message|>{reasoning}<|eom|><|start|>assistant to=commentary<|message|>{content}"
        "<|eom|><|start|>assistant",
        eos="<|eot|>",
    ),
    "k2-horizon": Family(
        *("IFM-K2-Horizon", "k2_horizon", "k2_horizon", "{reasoning}</ifm|think>{content}"),
        _rendered("IFM-K2-Horizon", "<ifm|tool_calls>", "</ifm|tool_calls>"),
        added_tokens=tuple(f"<{end}ifm|think{speed}>" for speed in ("", "_fast", "_faster") for end in ("", "/")),
        eos="<|ifm|im_end|>",
        is_detected=True,
    ),
    "ling-3": Family(
        *("inclusionai-ling-3.0-flash", "ling3", "ling3", _OPENED),
        _rendered("inclusionai-ling-3.0-flash", *_TOOL_CALL, "\n"),
        added_tokens=_GLM.added_tokens,
        eos="<|role_end|>",
        is_detected=True,
    ),
    "apertus": Family(
        *("Apertus-8B-Instruct", "apertus2509", "apertus2509", "{content}"),
        _rendered("Apertus-8B-Instruct", "<|tools_prefix|>", "<|tools_suffix|>"),
        eos="<|assistant_end|>",
        is_detected=True,
    ),
    "cohere": Family(
        *("Cohere2MoE", "cohere_command4", "cohere_command4"),
        "{reasoning}<|END_THINKING|><|START_TEXT|>{content}<|END_TEXT|>",
        _rendered("Cohere2MoE", "<|START_ACTION|>", "<|END_ACTION|>"),
        text_before_calls="{reasoning}<|END_THINKING|>",
        added_tokens=tuple(
            f"<|{edge}_{part}|>" for edge in ("START", "END") for part in ("THINKING", "TEXT", "ACTION")
        ),
        eos="<|END_OF_TURN_TOKEN|>",
    ),
    "gigachat-3": Family(
        *("GigaChat3-10B-A1.8B", None, "gigachat3", "{content}"),
        _each('<|message_sep|>\n\nfunction call<|role_sep|>\n{{"name": "{name}", "arguments": {json}}}'),
        has_parallel_calls=False,
        eos="</s>",
    ),
    # Hermes' own template recurses without end on a nullable argument. That of Qwen2.5 has the same format.
    "hermes": Family(
        *("qwen2_5", None, "hermes", "{content}"),
        _each('<tool_call>\n{{"name": "{name}", "arguments": {json}}}\n</tool_call>', start="\n", separator="\n"),
        added_tokens=_TOOL_CALL,
    ),
    "hunyuan-3": Family(
        *("tencent-Hy3", "hunyuan", "hunyuan", "{reasoning}</think:opensource>{content}"),
        _rendered("tencent-Hy3", "<tool_calls:opensource>", "</tool_calls:opensource>"),
        thinking={"reasoning_effort": "high"},
        added_tokens=tuple(
            f"<{end}{tag}:opensource>"
            for tag in ("think", "tool_calls", "tool_call", "tool_sep", "arg_key", "arg_value")
            for end in ("", "/")
        ),
        eos="<｜hy_eos:opensource｜>",
        is_detected=True,
    ),
    "inkling": _INKLING,
    "inkling-2": replace(
        _INKLING,
        template="thinkingmachines-Inkling-2-Small",
        tool_call_parser="inkling2",
        text=f"<|message_model|>{_INKLING.text}",
    ),
    "laguna": Family(
        *("poolside-Laguna-XS.2", "poolside_v1", "poolside_v1", "\n{reasoning}\n</think>\n{content}"),
        _rendered("poolside-Laguna-XS.2", *_TOOL_CALL, "\n"),
        end="\n",
        thinking=_thinking("enable_thinking"),
        added_tokens=_GLM.added_tokens,
        eos="</assistant>",
        is_detected=True,
    ),
    "lfm-2.5": Family(
        *("lfm2_2_5", None, "lfm2", "{content}"),
        _rendered("lfm2_2_5", "<|tool_call_start|>", "<|tool_call_end|>"),
        added_tokens=("<|tool_call_start|>", "<|tool_call_end|>"),
        is_detected=True,
    ),
    "minicpm-5": Family(
        *("openbmb-MiniCPM5-1B", "deepseek-r1", "minicpm5", f"<think>\n{_OPENED_WITH_LINES}"),
        _rendered("openbmb-MiniCPM5-1B", "<function", "</function>", "\n"),
        added_tokens=_THINK,
        is_detected=True,
    ),
    "spark-2.5": Family(
        *("Spark2.5", "qwen3", "spark25", _OPENED),
        _rendered("Spark2.5", *_TOOL_CALL),
        added_tokens=_GLM.added_tokens,
        eos="<｜end▁of▁sentence｜>",
    ),
}

#: Tool call parsers of SGLang 1.0.1 for which neither TRL nor llama.cpp has a template.
PARSERS_WITHOUT_TEMPLATE = (
    *("beam", "dots", "ergo", "ernie55", "gigachat35", "gigachat4", "interns1", "iquest_q1", "mimo", "nanbeige"),
    *("pythonic", "response_template", "step3", "trinity", "xing4_0", "zyphra_xml"),
)
#: The families of the commands that SGLang recommends, as far as a template exists.
RECOMMENDED = (
    *("deepseek-v4", "deepseek-v4.1", "flint", "glm-5.3", "granite-4.2", "hunyuan-3", "k2-horizon", "kimi-k3"),
    *("ling-3", "minimax-m3", "muse-spark", "nemotron-3", "qwen3.8", "step-5"),
)
