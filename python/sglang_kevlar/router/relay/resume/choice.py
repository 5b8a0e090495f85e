"""One sequence of a stream whose events carry token ids: a request has one for each prompt and sample."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

from sglang_kevlar.router.relay.resume.sampling import Stops
from sglang_kevlar.router.relay.resume.stream import Worker
from sglang_kevlar.router.workers.server_info import ServerFacts

Json: TypeAlias = dict[str, Any]


@dataclass(frozen=True)
class Output:
    """What one event adds to a choice."""

    text: str
    tokens: list[int]
    #: lists with an entry for each token, under their names in the API
    logprobs: dict[str, list[Any]]
    #: the finish reason, in the form of ``/generate``
    finish: Json | None
    #: the worker's event, whose other fields the client gets
    event: Json
    #: the length of the prompt as the worker counts it; None if the event does not say
    prompt_tokens: int | None = None

    def tokens_between(self, start: int, end: int | None = None) -> Output:
        """This output with only some of its tokens. The text stays as it is."""
        logprobs = {name: entries[start:end] for name, entries in self.logprobs.items()}
        return replace(self, tokens=self.tokens[start:end], logprobs=logprobs)

    def followed_by(self, later: Output) -> Output:
        names = {**self.logprobs, **later.logprobs}
        logprobs = {name: [*self.logprobs.get(name, ()), *later.logprobs.get(name, ())] for name in names}
        return replace(later, text=self.text + later.text, tokens=self.tokens + later.tokens, logprobs=logprobs)


@dataclass(frozen=True)
class Traits:
    """The properties of a request that decide how it resumes."""

    has_grammar: bool = False
    #: a parameter whose effect changes when delivered tokens become part of the prompt; empty if there is none
    inexact_parameter: str = ""
    #: a parameter that needs state of the lost worker; empty if there is none
    lost_parameter: str = ""
    #: a parameter that `core.request_fields` does not know, and that is therefore inexact; empty if there is none
    unlisted_parameter: str = ""


class Choice(ABC):
    """What the client has received of one choice, and how its API asks for the rest and presents it."""

    path: str
    seed_field: str
    max_tokens_field: str

    def __init__(self, prompt: str | list[int], params: Json, traits: Traits, stops: Stops) -> None:
        """``params``: the sampling parameters of a request for this choice alone, with its own seed."""
        self.prompt = prompt
        self.params = params
        #: the fields of the request that are not among `params`
        self.other_fields: Json = {}
        self.traits = traits
        self.stops = stops
        #: None until a worker has tokenized the prompt
        self.prompt_ids = None if isinstance(prompt, str) else prompt
        #: the length of the prompt as the first worker counted it, which includes the tokens of media
        self.prompt_tokens: int | None = None
        self.text = ""
        self.tokens: list[int] = []
        #: A busy SGLang may put tokens into an event that belong to the next one, and may have ended the choice. This
        #: counts them; None if the events do not say whether there are any, or if their replay has differed.
        self.unconfirmed_tokens: int | None = 0
        #: how many of the first tokens are reasoning; None unless the worker tracks reasoning for this request
        self.reasoning_tokens: int | None = None
        self.has_started = False
        self.is_finished = False
        #: whether a replay has differed from the delivered tokens
        self.has_diverged = False
        #: how often the request has migrated
        self.redirects = 0
        #: why the choice may differ from a failure-free one; empty while it is exact
        self.approximate = ""

    @property
    def confirmed_tokens(self) -> int:
        return len(self.tokens) - (self.unconfirmed_tokens or 0)

    def add(self, output: Output) -> None:
        """Record an output that the client receives."""
        self.text += output.text
        self.tokens += output.tokens
        self.unconfirmed_tokens = 0
        self.has_started, self.is_finished = True, output.finish is not None

    def is_reasoning_at(self, offset: int) -> bool:
        """Whether a request that begins after ``offset`` tokens continues the reasoning, as far as the events show."""
        return self.reasoning_tokens is not None and self.reasoning_tokens >= min(offset + 1, len(self.tokens))

    @property
    def active_stops(self) -> Stops:
        """The stops that may match across the end of the delivered tokens."""
        is_suspended = self.stops.skips_reasoning and self.is_reasoning_at(len(self.tokens))
        return Stops({}) if is_suspended else self.stops

    async def echo_length(self, worker: Worker) -> int:
        """How many characters at the start of `text` repeat the prompt."""
        return 0

    @abstractmethod
    def request(self, params: Json, prompt: str | list[int], offset: int) -> Json:
        """The body that generates the choice from token ``offset`` on. ``prompt`` ends with the tokens before it."""

    @abstractmethod
    def reader(self, facts: ServerFacts) -> Callable[[Json], Output | None]:
        """A function that reads the events of one `request` in order. It returns None for events without output."""

    @abstractmethod
    def deliver(self, output: Output, offset: int) -> Json:
        """Record new output of the `request` that began at ``offset``. Returns the event for the client."""
