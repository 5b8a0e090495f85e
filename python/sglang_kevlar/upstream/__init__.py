"""Compatibility with SGLang's releases: the declared dependencies on its internals, release adapters, and fixes.

Other packages import SGLang too: `server` and `worker` subclass it, and most features call it. This package holds:

* the contract: `contract` checks at process startup that SGLang has every name that the seam tables declare, for all
  packages, and `state` lists what happens to each request field, message type and route at a failover;
* everything that differs between releases (`adapter`);
* changes to SGLang: source `patches`, and the `hooks` that `plugin` registers, such as the guards that fail one bad
  request instead of crashing the scheduler (`sampling_guard`, `slow_requests`, `logit_processors`);
* the pins that give every process of a launch the same model (`hub`, `model_files`);
* the handling of SGLang's arguments and commands (`saved_args`, `server_args_flags`, `command`).

Start with `contract`. README.md says how to support a new release. The package ``sglang_cpu`` has the changes that
SGLang needs on a CPU.
"""
