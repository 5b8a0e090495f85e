"""Prepares the commands of SGLang's cookbook on mocked GPUs, and plans those for eight GPUs with one GPU lost.

Arguments: a key of `GPUS`, and an empty folder. Prints one line of JSON for each distinct command, with the flags
and the configuration with which such a replica would join a frontend.
"""

import gc
import json
import logging
import os
import shlex
import sys
import traceback
from importlib.util import find_spec
from pathlib import Path

import msgspec

from kevlar_testing.cuda_stub import mocked_gpus
from sglang_kevlar.config import cli, given_flags
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.devices import planner
from sglang_kevlar.devices.layout_check import LayoutCheck
from sglang_kevlar.devices.protocol import Part, Placement
from sglang_kevlar.features import preparation
from sglang_kevlar.runtime.launcher import prepare, upstream_check
from sglang_kevlar.runtime.supervisor import cuda_probe
from sglang_kevlar.upstream import saved_args

HARDWARE, FOLDER = sys.argv[1], Path(sys.argv[2])
#: flags that belong to the real model's files or templates
OF_THE_MODEL = ("--model-path", "--reasoning-parser", "--tool-call-parser", "--served-model-name", "--chat-template")
OF_THE_MODEL += ("--tokenizer-path",)
DRAFT = "--speculative-draft-model-path"


def commands():
    """Hopper's and AMD's commands go to the mocked H200, all others to the B200."""
    # The cookbook lacks gpt-oss, whose quantization SGLang knows only on a GPU.
    found = {json.dumps([["--tp-size=1"], False, {}]): [f"gpt-oss {HARDWARE}"]}
    for file in sorted((Path(find_spec("sglang").origin).parent / "cli/_commands").glob("*--*.json")):
        for recipe in json.loads(file.read_text()):
            if recipe["hw"].startswith(("h", "mi")) == (HARDWARE == "h200"):
                words = shlex.split(recipe["command"].replace("\\\n", " "))
                argv = given_flags.with_canonical_names(words[words.index("serve") + 1 :])
                _, flags = cli.separate(argv, dict.fromkeys((*OF_THE_MODEL, DRAFT), 1))
                # No stand-in has a DSPARK draft model in its own checkpoint.
                key = json.dumps([flags, DRAFT in argv or "DSPARK" in argv, recipe["env"]])
                found.setdefault(key, []).append(f"{file.stem} {recipe['hw']}")
    return [(*json.loads(key), names) for key, names in found.items()]


def lose_a_gpu(plan):
    check, refusals = LayoutCheck(plan), {}
    for layout, why in check.refusals(0):
        if not why:
            break
        refusals[layout] = why
    home = Placement("0", plan.layout, (Part("", tuple(plan.gpu_ids[0])),))
    result = planner.plan([planner.Need(home, refusals)], planner.devices_of(home)[1:], ())["0"]
    if isinstance(result, str):
        return {"reason": result}
    server_args = check.resolve(result.layout, None)
    return {"layout": str(result.layout), "ranks": server_args.tp_size * server_args.pp_size}


def judge(flags, has_draft, variables, models):
    environment, refusals = dict(os.environ), []
    for model in models.values():
        argv = ["--model-path", str(model), *flags, *([DRAFT, str(model)] if has_draft else [])]
        try:
            kevlar = KevlarArgs(worker_groups=1, listen="127.0.0.1:1")
            plugins = preparation.plugins(kevlar)
            plan = prepare.prepare(Paths(str(FOLDER)), "0" * 8, kevlar, argv, plugins=plugins)
        except (LaunchRefusedError, SystemExit) as refusal:
            refusals.append(str(refusal)[:200])
            continue
        finally:
            os.environ.clear()
            os.environ.update(environment)
        transport = prepare._decided(saved_args.load(plan.server_args_file)).mm_feature_transport
        replica = {"argv": argv, "variables": variables, "configuration": msgspec.to_builtins(plan.configuration)}
        return {"transport": transport, "replica": replica, **(lose_a_gpu(plan) if plan.layout.ranks == 8 else {})}
    return {"refused": sorted(set(refusals))}


gc.disable()
mocked_gpus.mock(HARDWARE, FOLDER)
with cuda_probe.from_a_child():
    upstream_check.load()
    logging.disable(logging.ERROR)
    models = mocked_gpus.stand_in_models(FOLDER)
    for name, model in models.items():  # for the imports
        judge(["--tp-size", "8"], False, {}, {name: model})
    for flags, has_draft, variables, names in commands():
        if (child := os.fork()) == 0:
            os.environ.update(variables)
            try:
                is_gpt_oss = any("gpt-oss" in name for name in names)
                fitting = {name: model for name, model in models.items() if name.startswith("GptOss") == is_gpt_oss}
                outcome = judge(flags, has_draft, variables, fitting)
            except Exception:
                outcome = {"error": traceback.format_exc()}
            print(json.dumps({"commands": names, **outcome}), flush=True)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0, names
os._exit(0)
