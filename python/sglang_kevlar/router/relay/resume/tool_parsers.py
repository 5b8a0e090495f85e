"""How SGLang's tool call parsers read a stream, compared with what ``/parse_function_call`` returns for the same text.

The stream is the truth, but only the route can be asked. For a parser without a row here, the router accepts the
route's result only if every value is exactly what the model wrote. ``test_tool_call_differential.py`` checks each row.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto


class Strings(Enum):
    """What a parser's stream makes of a string argument."""

    #: not known
    UNKNOWN = auto()
    #: The stream sends the text between the delimiters, which the route decodes or trims.
    AS_WRITTEN = auto()
    #: The stream converts some texts, such as ``null``, with the same code as the route.
    AS_PARSED = auto()


class Others(Enum):
    """What a stream with `Strings.AS_WRITTEN` makes of the arguments that are not declared as strings."""

    #: A string if the schema names no type.
    STRING = auto()
    #: If the schema names no type, the value of a text that is JSON. A ``$ref`` is resolved, unlike in the route.
    JSON = auto()
    #: The type that the route has chosen, with the same code.
    AS_PARSED = auto()


@dataclass(frozen=True)
class ToolParser:
    strings: Strings = Strings.UNKNOWN
    #: the parser that the route is asked for instead, because with this parser the route fails for any tool
    substitute: str | None = None
    #: pairs of a pattern and its replacement, which apply to the text before the route and the check read it
    rewrites: tuple[tuple[str, str], ...] = ()
    #: for `Strings.AS_WRITTEN`: whether the stream has null where the route has null for a string
    has_routes_nulls: bool = True
    #: for `Strings.AS_WRITTEN`: whether the stream, like the route, removes the quotes of a string that may be null
    unquotes: bool = False
    others: Others = Others.AS_PARSED
    #: An argument whose schema has one of these keywords has no type for the stream.
    ignored_keywords: tuple[str, ...] = ()


_GLM = ToolParser(Strings.AS_WRITTEN, others=Others.STRING, ignored_keywords=("$ref",))
#: The older parser only needs a line break after each name.
_NAME_ON_ITS_LINE = (r"(<tool_call>[\w.-]+)(?=<arg_key>|</tool_call>)", "\\1\n")
_GLM47 = ToolParser(Strings.AS_WRITTEN, "glm", (_NAME_ON_ITS_LINE,), unquotes=True, others=Others.JSON)
#: The chat template puts the recipient before the channel. The route reads only the model's usual order.
_CHANNEL_FIRST = (
    r"(?:<\|start\|>assistant)? to=(functions\.[\w.-]+)<\|channel\|>commentary json",
    "<|start|>assistant<|channel|>commentary to=\\1 <|constrain|>json",
)
#: The line breaks around a value may be CRLF. Those within the value belong to it.
_CR_BESIDE_VALUE = (r"(?m)^(<parameter=[^>\n]*>)\r$|\r(?=\n</parameter>\r?$)", "\\1")
_AS_PARSED = (
    *("gemma4", "granite_toolcall_parser", "k2_horizon", "lfm2", "minicpm5", "muse", "poolside_v1", "spark25"),
    *("qwen3_coder", "nanbeige", "step3p5", "step5"),  # one class
)

_PARSERS = dict.fromkeys(_AS_PARSED, ToolParser(Strings.AS_PARSED)) | {
    "flint": _GLM47,
    "glm": _GLM,
    "glm47": _GLM47,
    "gpt-oss": ToolParser(rewrites=(_CHANNEL_FIRST,)),
    "ling3": _GLM,
    "minimax-m2": ToolParser(Strings.AS_WRITTEN),
    "minimax-m3": ToolParser(Strings.AS_WRITTEN, has_routes_nulls=False, ignored_keywords=("anyOf", "oneOf")),
    "qwen4": ToolParser(
        Strings.AS_WRITTEN, "qwen3_coder", (_CR_BESIDE_VALUE,), has_routes_nulls=False, others=Others.JSON
    ),
}
_PARSERS_BEFORE_1_0_2 = _PARSERS | {"qwen4": replace(_PARSERS["qwen4"], rewrites=(("\r\n", "\n"),))}


def tool_parser(name: str, is_before_1_0_2: bool = False) -> ToolParser:
    """``is_before_1_0_2``: of the worker. Only `ToolParser.rewrites` depends on it."""
    return (_PARSERS_BEFORE_1_0_2 if is_before_1_0_2 else _PARSERS).get(name, ToolParser())
