"""Serves a tiny model as SGLang recommends for its architecture, with stand-ins for the kernels, and kills a rank."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from kevlar_testing import stand_ins, warm
from kevlar_testing.e2e import ordered_faults
from kevlar_testing.e2e import tiny_architectures as tiny
from kevlar_testing.e2e.cases import LONG_PROMPT, Answer, Case
from kevlar_testing.e2e.images import png, url_of
from kevlar_testing.e2e.logprobs import scored
from kevlar_testing.e2e.ordered_faults import KILL_AT_TOKENS, NEW_TOKENS
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import RECOMPUTED, max_recomputed, wait_linked

_SIZES = "--max-total-tokens 20480 --max-running-requests 8 --max-mamba-cache-size 64"
_CHAIN = "--speculative-num-steps 2 --speculative-eagle-topk 1 --speculative-num-draft-tokens 3"
_ATTENTION_DP = "--tp-size 2 --attn-dp-size 2"
#: twice the largest top-k and window
_MIN_CONTEXT_TOKENS = 512


@dataclass(frozen=True)
class Deployment:
    #: the models of `sglang_kevlar.recommended` that have this architecture
    names: tuple[str, ...]
    model: tiny.TinyModel
    algorithm: str = ""
    flags: str = ""

    def draft_flags(self, folder: Path, vision_model: Path) -> list[str]:
        if not self.algorithm:
            return []
        flags = ["--speculative-algorithm", self.algorithm]
        if self.algorithm in ("EAGLE", "NEXTN"):
            return [*flags, *_CHAIN.split()]
        if self.algorithm == "DFLY":  # the draft is part of the checkpoint
            return [*flags, "--speculative-dfly-block-size", "4"]
        if "dspark_block_size" in self.model.config:  # the draft is part of the checkpoint
            return flags
        draft = tiny.draft_for(self.model, self.algorithm)
        return [*flags, "--speculative-draft-model-path", str(draft.write(folder, vision_model))]


DEPLOYMENTS = {
    "glm-eagle": Deployment(("GLM-5.3",), tiny.GLM, "EAGLE"),
    "glm-eagle-dp": Deployment(("GLM-5.3",), tiny.GLM, "EAGLE", _ATTENTION_DP),
    "deepseek-v4-dspark": Deployment(("DeepSeek-V4-Pro-0813",), tiny.DEEPSEEK_V4, "DSPARK"),
    "deepseek-v4-dp": Deployment(("DeepSeek-V4-Pro-0813",), tiny.DEEPSEEK_V4, flags=_ATTENTION_DP),
    "deepseek-v4.1-dspark": Deployment(("DeepSeek-V4.1-Flash-1017",), tiny.DEEPSEEK_V41, "DSPARK"),
    "ernie-dspark": Deployment(("ERNIE-5.5-Flash-Preview",), tiny.ERNIE, "DSPARK"),
    "qwen3.5-dspark": Deployment(("Qwen3.8-27B", "DaisyRose-27B"), tiny.QWEN_3_5, "DSPARK"),
    "qwen-flash-next-nextn": Deployment(("Qwen3.8-Flash-Next",), tiny.QWEN_FLASH_NEXT, "NEXTN"),
    "gigachat-eagle": Deployment(("GigaChat4",), tiny.GIGACHAT, "EAGLE"),
    "gigachat-dflash": Deployment(("GigaChat4",), tiny.GIGACHAT, "DFLASH"),
    "kimi-k3-dspark": Deployment(("Kimi-K3",), tiny.KIMI_K3, "DSPARK"),
    "kimi-k3.1-dflash": Deployment(("Kimi-K3.1-Pro",), tiny.KIMI_K31, "DFLASH"),
    "ling-nextn": Deployment(("Ling-3.1-flash",), tiny.LING, "NEXTN"),
    "ling-vl": Deployment(("Ling-3.2-air",), tiny.LING_VL),
    "glm-flash-eagle": Deployment(("GLM-5.3-Flash",), tiny.GLM_FLASH, "EAGLE"),
    "nemotron-eagle": Deployment(("Nemotron-3.5-Super-VL",), tiny.NEMOTRON, "EAGLE"),
    "muse-spark-dflash": Deployment(
        ("Muse-Spark-Open",), tiny.MUSE_SPARK, "DFLASH", "--enable-hierarchical-cache --hicache-ratio 2"
    ),
    "hy4": Deployment(("Hy4",), tiny.HY4),
    "hy4-dfly": Deployment(("Hy4",), tiny.HY4, "DFLY"),
    "minimax": Deployment(("MiniMax-M3.1-Flash",), tiny.MINIMAX),
    "minimax-nvfp4-dspark": Deployment(("MiniMax-M3.1-Flash",), tiny.MINIMAX_NVFP4, "DSPARK"),
    "flint": Deployment(("Flint-40B",), tiny.FLINT),
    "k2-horizon": Deployment(("K2-Horizon-375B",), tiny.K2_HORIZON),
    "granite": Deployment(("Granite-4.2-30b",), tiny.GRANITE),
}


class Bed:
    """A running deployment, and one request whose context is longer than a failover may recompute."""

    def __init__(self, deployment: Deployment, server: Server, folder: Path) -> None:
        self.server, self._folder, self._runs = server, folder, 0
        #: A request resumes at a checkpoint, or else at the end of a page. Further tokens may be in transit.
        self.max_recomputed = max(max_recomputed(server), server.get("/server_info").json()["page_size"] + RECOMPUTED)
        # The response passes the position of a checkpoint before the kill.
        length = max(_MIN_CONTEXT_TOKENS, self.max_recomputed - RECOMPUTED) - 4
        self._body = scored(length, NEW_TOKENS, seed=1).body
        if picture := deployment.model.picture:
            del self._body["input_ids"]
            self._body["text"] = LONG_PROMPT[:100] + picture + LONG_PROMPT[100 : 2 * length]
            self._body["image_data"] = url_of(png(128, 128, seed=1))

    def run(self) -> Answer:
        """No run finds the KV of an earlier one."""
        self._runs += 1
        events: list[dict] = []
        case = Case("request", "/generate", self._body | {"cache_salt": f"run {self._runs}"})
        answer = case.run(self.server.url, timeout=600, events=events)
        assert not answer.error, f"{answer.error}\n{self.server.log_end()}"
        assert events[-1]["meta_info"]["prompt_tokens"] + KILL_AT_TOKENS > self.max_recomputed
        return answer

    def run_through_a_kill(self, blank_part: str = "") -> Answer:
        """``blank_part``: a part of the KV that the running ranks promote as zeros."""
        wait_linked(self.server)
        for group in self.server.status()["groups"]:
            for pid in group["pids"]["ranks"]:
                (self._folder / f"{pid}.blank").write_text(blank_part)
        (self._folder / ordered_faults.KILL).touch()
        answer = self.run()
        assert answer.redirects == 1
        return answer

    def run_through_an_exception(self) -> Answer:
        (self._folder / ordered_faults.RAISE).touch()
        answer = self.run()
        assert answer.redirects == 1
        return answer

    def promoted_parts(self) -> list[str]:
        """The names of the target's parts that the ranks have promoted, at least in their self-check."""
        return sorted(file.stem for file in self._folder.glob("*.promoted"))

    def most_drafts_accepted(self) -> int:
        """In one step before the kill."""
        steps = json.loads((self._folder / ordered_faults.KILLED).read_text())
        return max((drafts for drafts, count in enumerate(steps) if count), default=0)


@contextmanager
def serving(deployment: Deployment, models: Path, folder: Path, replicas: int) -> Iterator[Bed]:
    """None of SGLang-Kevlar's features is turned off or tuned."""
    vision_model, model = models / "qwen3.5-vision-f32", deployment.model
    flags = f"--load-format dummy --dtype bfloat16 {_SIZES} {model.flags} {deployment.flags}".split()
    flags += deployment.draft_flags(folder / "draft", vision_model)
    env = stand_ins.ENVIRONMENT | {
        warm.BROKEN: "with_stand_ins",
        "KEVLAR_TEST_STAND_INS": " ".join([*model.stand_ins, *["drafts"] * bool(deployment.algorithm)]),
        ordered_faults.FOLDER: str(folder),
    }
    with Server(
        model.write(folder / "model", vision_model), folder / "log", *flags, groups=replicas, env=env
    ) as server:
        wait_linked(server)
        yield Bed(deployment, server, folder)
