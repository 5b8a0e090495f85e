"""Runs the named steps in order. Each step does its own imports, because their order is what the tests check."""

import asyncio
import inspect
import json
import os
import sys
from types import SimpleNamespace


def install_shim() -> None:
    from sglang_cpu import torchvision_shim

    torchvision_shim.install()


def install_patches() -> None:
    from sglang_kevlar.upstream import patches

    patches.install()


def disable_patches() -> None:
    from sglang_kevlar.upstream import patches

    patches.install = lambda: None


def load_plugins() -> None:
    from sglang.srt import plugins

    plugins.load_plugins()


def try_to_load_plugins() -> None:
    """From 1.0.2 on, SGLang itself raises if a hook did not apply."""
    try:
        load_plugins()
    except RuntimeError as error:
        print("SGLang:", error)


def import_plugin() -> None:
    import sglang.srt.plugins  # noqa: F401

    import sglang_kevlar.upstream.plugin  # noqa: F401


def import_ollama() -> None:
    import sglang.srt.entrypoints.ollama.serving  # noqa: F401


def set_metrics_directory() -> None:
    os.environ["PROMETHEUS_MULTIPROC_DIR"] = "/tmp"


def remove_hook_target() -> None:
    from sglang.srt.managers.scheduler import Scheduler

    from sglang_kevlar.upstream import contract

    assert contract.holds("sampling-guard")  # the result is cached, so the guard's hooks stay due
    del Scheduler._relay_forward_payload


def verify() -> None:
    from sglang_kevlar.upstream import plugin

    plugin.verify_applied()


def print_mismatch() -> None:
    from sglang_kevlar.upstream import plugin

    try:
        plugin.verify_applied()
    except plugin.UpstreamMismatchError as error:
        print("refused:", error)


def print_applied_hooks() -> None:
    from sglang_kevlar.upstream import plugin

    print([plugin.is_applied(hook) for hook in plugin.hooks()])


def print_metrics_file_replaced() -> None:
    from prometheus_client import values

    from sglang_kevlar.upstream.metrics_files import PreallocatedMetricsFile

    print(values.MmapedDict is PreallocatedMetricsFile)


def print_dfly_pool_parameters() -> None:
    from sglang.srt.speculative.base_spec_worker import BaseSpecWorker
    from sglang.srt.speculative.dfly_worker_v2 import DFlyWorkerV2

    workers = (BaseSpecWorker, DFlyWorkerV2)
    print(json.dumps([list(inspect.signature(worker.alloc_memory_pool).parameters) for worker in workers]))


def print_ollama_events() -> None:
    """The events of Ollama streams, from outputs that SGLang's tokenizer manager could produce."""
    from sglang.srt.entrypoints.ollama.serving import OllamaServing

    async def generate_request(*_):
        for text, reason in (("one", None), ("one two", {"type": "stop"})):
            yield {"text": text, "meta_info": {"finish_reason": reason}}

    async def events(endpoint, content):
        serving = OllamaServing(SimpleNamespace(generate_request=generate_request))
        response = await getattr(serving, endpoint)(None, None, "model")
        return [content(json.loads(event)) async for event in response.body_iterator]

    async def main():
        chat = await events("_stream_chat_response", lambda event: event["message"]["content"])
        generate = await events("_stream_generate_response", lambda event: event["response"])
        print(json.dumps([chat, generate]))

    asyncio.run(main())


def print_tool_calls() -> None:
    """What each parser streams of one tool call, in its model's format, that arrives in a single piece."""
    from sglang.srt.entrypoints.openai.protocol import Function, Tool
    from sglang.srt.function_call.function_call_parser import FunctionCallParser
    from sglang.srt.function_call.json_array_parser import JsonArrayParser

    parameters = {"type": "object", "properties": {"city": {"type": "string"}, "days": {"type": "integer"}}}
    tools = [Tool(type="function", function=Function(name=name, parameters=parameters)) for name in ("one", "two")]
    arguments = json.dumps({"city": "Paris, France", "days": 3})

    def joined(items):
        calls = {}
        for item in items:
            call = calls.setdefault(item.tool_index, ["", ""])
            call[0] += item.name or ""
            call[1] += item.parameters or ""
        return [[name, json.loads(text) if text else None] for name, text in calls.values()]

    def streamed(pieces):
        parser = FunctionCallParser(tools=tools, tool_call_parser=name)
        calls = [call for piece in pieces for call in parser.parse_stream_chunk(piece)[1]]
        return joined(calls + parser.parse_stream_end()[1])

    def parse(array, piece):
        return array.parse_streaming_segments(piece, tools)  # as SGLang's endpoints do

    found = {}
    for name in FunctionCallParser.ToolCallParserEnum:
        try:
            parser = FunctionCallParser(tools=tools, tool_call_parser=name)
            form = parser.detector.structure_info()("one")
            text = form.begin + arguments + form.end
            whole = joined(parser.parse_non_stream(text)[1])
        except Exception:
            continue  # it needs a server, or its form is not made of a beginning, JSON and an end
        if whole == [["one", json.loads(arguments)]]:
            found[name] = streamed([text])
    text = "[" + ", ".join(f'{{"name": "{name}", "parameters": {arguments}}}' for name in ("one", "two")) + "]"
    for pieces in ([text], list(text)):
        array = JsonArrayParser()
        calls = [call for piece in pieces for result in parse(array, piece) for call in result.calls]
        calls += array.finish(tools).calls
        found[f"array in {len(pieces)}"] = joined(calls)
    print(json.dumps(found))


def print_untrusted_processor_error() -> None:
    from sglang.srt import hf_transformers

    build = hf_transformers.processor._build_processor_manually
    try:
        build("/no/such/model", SimpleNamespace(auto_map={"AutoProcessor": "own.Own"}), False, None)
    except ValueError as error:
        print(str(error).replace("\n", " "))


for step in sys.argv[1:]:
    globals()[step]()
