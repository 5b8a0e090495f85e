"""Kills a rank while an offline Engine generates, and prints a report as JSON."""

import asyncio
import json
import os
import signal
import sys
import threading
import time

import sglang_kevlar

# isort: split
import torch

if __name__ == "__main__":
    engine = sglang_kevlar.Engine(model_path=sys.argv[1], worker_groups=2, random_seed=3, dtype="float32")
    try:
        prompts = ["def main():", "class Node:", "import os", "for x in"]
        sampling = {"temperature": 0, "max_new_tokens": 300, "ignore_eos": True}
        expected = engine.generate(prompts, sampling)
        manager = engine.tokenizer_manager

        def kill():
            while True:
                # Wait until a request is mid-response, so that the crash migrates it however slow the machine is.
                for request in list(manager.failover.dispatcher.in_flight.values()):
                    attempt = request.entry.attempt
                    if attempt is not None and 10 <= len(request.entry.delivered) < 150:
                        group = manager.kevlar_status()["groups"][attempt.group]
                        os.kill(group["pids"]["ranks"][0], signal.SIGKILL)
                        return
                time.sleep(0.01)

        killer = threading.Thread(target=kill)
        killer.start()
        answers = engine.generate(prompts, sampling)
        killer.join()
        # An update from CPU tensors reaches every group. A request that would crash all groups reaches none.
        while [group["state"] for group in manager.kevlar_status()["groups"]] != ["ready", "ready"]:
            engine.loop.run_until_complete(asyncio.sleep(0.1))
        norm = torch.ones(manager.model_config.hidden_size)
        update = [
            engine.begin_weight_update(),
            engine.update_weights_from_tensor([("model.norm.weight", norm)]),
            engine.end_weight_update(),
        ]
        try:
            refused = engine.generate("x", {"regex": 5})
        except ValueError as error:
            refused = str(error)
        print(
            json.dumps(
                {
                    "same": [
                        a["output_ids"] == b["output_ids"] and a["text"] == b["text"]
                        for a, b in zip(expected, answers, strict=False)
                    ],
                    "redirects": [a["meta_info"].get("kevlar", {}).get("redirects", 0) for a in answers],
                    "update": [success for success, _ in update],
                    "refused": refused,
                    "epochs": [group["epoch"] for group in manager.kevlar_status()["groups"]],
                    "run_dir": manager.paths.run_dir,
                }
            )
        )
    finally:
        engine.shutdown()
