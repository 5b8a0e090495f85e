"""The scripted model. Of its possible outputs that a prompt ends with, it continues one at random."""

from __future__ import annotations

import random
import re
from dataclasses import dataclass, field

#: Ends the last message of each conversation that a script answers. Any other prompt gets a greeting.
CUE = "[continue]"
#: what the model writes after a prompt that ends with none of its outputs
LOST = "I have lost my place."


@dataclass
class Script:
    #: Lists of possible outputs, each under a text that the prompt must contain. The first list that applies is used.
    outputs: dict[str, list[str]] = field(default_factory=dict)
    #: The same outputs with values as a lossy parser has passed them on, which is how a resumed prompt has them. The
    #: first that fits is used, and only if no output fits.
    respelled: list[str] = field(default_factory=list)
    #: whether the model writes an output again when it is asked from the start
    repeats: bool = True
    #: how many tokens each event has
    tokens_per_event: int = 1
    #: for each request: how its prompt fits an output ("exact", "near" or "wrong"), and that output
    log: list[tuple[str, str]] = field(default_factory=list)
    #: by the conversation up to the `CUE`: the prompt of its first request
    _prompts: dict[str, str] = field(default_factory=dict)

    def continuation(self, prompt: str) -> str:
        may_start = self.repeats or not self._prompts
        first = self._prompts.setdefault(prompt[: prompt.rindex(CUE)], prompt)
        outputs = next(listed for needle, listed in self.outputs.items() if needle in first)
        written = prompt[len(first) :]
        if prompt.startswith(first) and (written or may_start):
            if fitting := [output for output in outputs if output.startswith(written)]:
                self.log.append(("exact", output := random.choice(fitting)))
                return output[len(written) :]
            # A real model is not confused by other whitespace around a marker.
            near = re.compile(r"\s*" + r"\s*".join(map(re.escape, "".join(written.split()))))
            matches = list(filter(None, map(near.match, outputs)))
            if matches := matches or list(filter(None, map(near.match, self.respelled)))[:1]:
                found = random.choice(matches)
                self.log.append(("near", found.string))
                rest = found.string[found.end() :]
                return rest.lstrip() if written[-1:].isspace() else rest
        self.log.append(("wrong", written if prompt.startswith(first) else f"another prompt: {prompt[-400:]}"))
        return LOST
