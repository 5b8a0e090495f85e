"""Learns the `OutputFormat` of a worker's model, from its chat template and its parsers.

The template shows how the model writes a turn, and markers count only if the reasoning parser reads them back. Many
templates leave reasoning out. Then common markers are tried, and last the model's own response to a greeting.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from typing import Any

from sglang_kevlar.router.relay.resume import call_check, chat_request, template_turns, turn_probe, worker_text
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING
from sglang_kevlar.router.relay.resume.output_format import START, OutputFormat
from sglang_kevlar.router.relay.resume.stream import ResumeSettings, Worker, WorkerRefusedError
from sglang_kevlar.router.relay.resume.template_turns import ANY_CALL, STAND_INS, TemplateTurns
from sglang_kevlar.router.shared.text import common_start

COMMON_MARKERS = (
    ("<think>", "</think>"),
    ("[THINK]", "[/THINK]"),
    ("◁think▷", "◁/think▷"),
    ("<mm:think>", "</mm:think>"),
    ("<|channel>thought\n", "<channel|>"),
    ("<|inner_prefix|>", "<|inner_suffix|>"),
)
#: Clients can send any template options, so only the formats of this many sets are kept.
MAX_FORMATS = 64
#: A probe holds a lock that others wait for, and a worker may keep the probe's request queued for ever.
PROBE_TIMEOUT_S = 600.0
#: A start marker of the generation prompt lies within this many tokens of its end.
_PROMPT_END_TOKENS = 6
#: A model reasons about a greeting for at most this many tokens.
_GREETING_TOKENS = 1024
#: With these a worker refuses the question itself. After any other status the next resume asks again.
_FINAL_STATUSES = (400, 404, 405, 422)
_THOUGHT, _ANSWER = STAND_INS[REASONING], STAND_INS[CONTENT]


async def format_for(worker: Worker, request: Mapping[str, Any], settings: ResumeSettings) -> OutputFormat | None:
    """The format of the response to a chat request; None if the worker does not reveal it."""
    options = template_turns.options_of(request)
    key = json.dumps(options, sort_keys=True)
    if key in settings.formats:  # without the lock, whose holder may wait in the queue of a full worker
        return settings.formats[key]
    async with settings.formats_lock:  # all streams of a lost worker ask at once
        if key not in settings.formats:
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S) as timeout:
                    found = await _FormatProbe(worker, options).run()
            except TimeoutError:
                if not timeout.expired():
                    raise
                return None
            except WorkerRefusedError as refused:
                if refused.is_busy:
                    raise
                if refused.status not in _FINAL_STATUSES:
                    return None
                found = None
            except (AttributeError, LookupError, TypeError, ValueError):  # a worker of any release may respond anything
                found = None
            if len(settings.formats) >= MAX_FORMATS:
                del settings.formats[next(iter(settings.formats))]
            settings.formats[key] = found
        return settings.formats[key]


class _FormatProbe:
    def __init__(self, worker: Worker, options: dict[str, Any]) -> None:
        self._worker, self._options = worker, options
        self._turns = TemplateTurns(worker, options)
        self._prompt = ""
        #: candidates for `OutputFormat.prompt_end`, the shortest first
        self._prompt_ends = [""]

    async def run(self) -> OutputFormat | None:
        worker, turns = self._worker, self._turns
        prompt = await turns.prompt()
        self._prompt = await turns.text_of(prompt)
        self._prompt_ends += await worker_text.detokenize_each(
            worker, [prompt[-count:] for count in range(1, _PROMPT_END_TOKENS + 1)]
        )
        before, _, after = (await self._turn([CONTENT], has_call=False)).partition(_ANSWER)
        output: OutputFormat | None = OutputFormat()
        if chat_request.separates_reasoning(self._options, worker.facts):
            output = await self._with_reasoning(before)
        if output is None:
            return None
        output = replace(output, after_content=after)
        if worker.facts.info.get("tool_call_parser"):
            output = await self._with_calls(output)
        output = replace(output, control_tokens=await self._control_tokens())
        if output.before_call:
            output = replace(output, resumes_calls=await turn_probe.resumes_calls(worker, self._options, output))
        return output

    async def _turn(self, kinds: list[str], has_call: bool = True) -> str:
        return await self._turns.text_of(await self._turns.turn(kinds, [ANY_CALL] if has_call else []))

    def _after_prompt(self, text: str) -> str | None:
        return text[len(self._prompt) :] if text.startswith(self._prompt) else None

    async def _with_reasoning(self, up_to_content: str) -> OutputFormat | None:
        """``up_to_content``: the rendering of a turn that has only content."""
        added, found, _ = (await worker_text.separate_reasoning(self._worker, _ANSWER))[1].partition(_ANSWER)
        if found and added.strip():  # such a parser separates nothing
            return OutputFormat(added_content=added)
        output = OutputFormat(prompt_end="")
        async for before, between, is_from_template in self._reasoning_markers():
            text = before + _THOUGHT + between + _ANSWER
            prompt_end = await self._prompt_end_for(text, _THOUGHT)
            # One parser's route never finds reasoning, although its streams do.
            if prompt_end is not None or (is_from_template and between.strip()):
                output = OutputFormat(prompt_end, before, between, shows_reasoning=is_from_template)
                break
        is_open = output.before_reasoning is not None and not output.before_reasoning.strip()
        candidates = (self._after_prompt(up_to_content), output.after_reasoning if is_open else None, "")
        for before in (each for each in candidates if each is not None and (each.strip() or not is_open)):
            if output.prompt_end is None or await self._reads(output.prompt_end + before + _ANSWER, ""):
                return replace(output, before_content=before)
        # The prompt may open the content, or the parser may take any output without a start marker for reasoning.
        if output.before_reasoning is not None:
            return replace(output, before_content=output.after_reasoning)
        prompt_end = await self._prompt_end_for(_ANSWER, "")
        return None if prompt_end is None else replace(output, prompt_end=prompt_end)

    async def _reasoning_markers(self) -> AsyncIterator[tuple[str, str, bool]]:
        """Candidates for the texts before and after reasoning, and whether the chat template has written them."""
        rendered = await self._turn([REASONING, CONTENT])
        before, has_thought, rest = (self._after_prompt(rendered) or "").partition(_THOUGHT)
        between, has_answer, _ = rest.partition(_ANSWER)
        if has_thought and has_answer and ANY_CALL.name not in between:  # some templates write the content last
            yield before, between, True
        for start, end in COMMON_MARKERS:
            yield "" if self._prompt.rstrip().endswith(start.rstrip()) else start, end, False
        if (markers := await self._markers_of_greeting()) is not None:
            yield *markers, False

    async def _markers_of_greeting(self) -> tuple[str, str] | None:
        worker = self._worker
        prompt = await worker_text.tokenize_chat(worker, self._options | {"messages": chat_request.GREETING})
        text = await worker_text.greedy_text(worker, {"input_ids": prompt}, _GREETING_TOKENS, self._turns.tokens)
        for prompt_end in self._prompt_ends:
            reasoning, content = map(str.strip, await worker_text.separate_reasoning(worker, prompt_end + text))
            before, found, rest = text.partition(reasoning) if reasoning else ("", "", "")
            if found and content and content in rest:
                return before, rest.rpartition(content)[0]
        return None

    async def _prompt_end_for(self, text: str, reasoning: str) -> str | None:
        for prompt_end in self._prompt_ends:
            if await self._reads(prompt_end + text, reasoning):
                return prompt_end
        return None

    async def _reads(self, text: str, reasoning: str) -> bool:
        """Whether the reasoning parser finds this reasoning in ``text``, and the stand-in as its content."""
        return [*map(str.strip, await worker_text.separate_reasoning(self._worker, text))] == [reasoning, _ANSWER]

    async def _with_calls(self, output: OutputFormat) -> OutputFormat:
        sample = ANY_CALL._replace(arguments=json.dumps(call_check.SAMPLE_ARGUMENTS))
        rendering = await self._turns.text_of(await self._turns.turn([], [sample]))
        up_to_name, _, after_name = rendering.partition(ANY_CALL.name)
        try:
            pattern = call_check.argument_pattern(after_name)
        except ValueError:  # the template does not write calls
            return output
        output = await self._with_preamble(output)
        before_call = await self._before_call(output, up_to_name)
        markers = (output.prompt_end, output.before_reasoning, output.after_reasoning, output.before_content)
        markup = " ".join(
            filter(None, [*markers, output.before_preamble, output.after_content, *before_call.values(), after_name])
        )
        words = frozenset(call_check.words_of(markup))
        return replace(output, before_call=before_call, argument_pattern=pattern, markup_words=words)

    async def _with_preamble(self, output: OutputFormat) -> OutputFormat:
        """`OutputFormat.after_reasoning` comes from a turn with a call, whose content may have a marker of its own."""
        preamble = self._after_prompt((await self._turn([CONTENT])).partition(_ANSWER)[0]) or ""
        plain = output.before_content
        is_other_marker = plain.strip() not in preamble and preamble.strip() not in plain
        if not (is_other_marker and output.after_reasoning.endswith(preamble)):
            return output
        after_reasoning = output.after_reasoning.removesuffix(preamble) + plain
        return replace(output, after_reasoning=after_reasoning, before_preamble=preamble)

    async def _before_call(self, output: OutputFormat, up_to_name: str) -> dict[str, str]:
        """``up_to_name``: the rendering of a turn that has only a call."""
        # The end of one message, if the model writes its reasoning and its content as two.
        end = output.after_reasoning.removesuffix(output.before_content) if output.before_content.strip() else ""
        after_prompt = self._after_prompt(up_to_name)
        bare = up_to_name.removeprefix(await self._shared_with_prompt()) if after_prompt is None else after_prompt
        before_call = {
            START: output.before_content + bare if after_prompt is None else bare,
            REASONING: (end or output.after_reasoning) + bare,
            CONTENT: end + bare,
        }
        for kind in (REASONING, CONTENT):
            _, found, rest = (await self._turn([kind])).partition(ANY_CALL.name)[0].partition(STAND_INS[kind])
            if found:
                before_call[kind] = rest
        return before_call

    async def _shared_with_prompt(self) -> str:
        """Of a turn with only a call. By tokens, because markers such as <think> and <tool_call> begin alike."""
        turn, prompt = await self._turns.turn([], [ANY_CALL]), await self._turns.prompt()
        return await self._turns.text_of(common_start([turn, prompt]))

    async def _control_tokens(self) -> dict[str, int]:
        """The special tokens of the renderings, which the detokenizer leaves out on request."""
        tokens = [[token] for token in self._turns.tokens]
        shown = await worker_text.detokenize_each(self._worker, tokens)
        kept = await worker_text.detokenize_each(self._worker, tokens, skips_special=True)
        return {text: token for (token,), text, plain in zip(tokens, shown, kept, strict=True) if text and not plain}
