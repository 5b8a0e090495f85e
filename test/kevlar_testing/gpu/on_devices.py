"""Flags of servers on GPUs, the same for all tests here."""

#: The only backends for float32: SGLang's norm kernel, which the last flag replaces, supports only half precision.
#: There are few CUDA graphs, because a tiny model needs no more and each graph is captured at every start.
KERNELS = ["--attention-backend", "triton", "--sampling-backend", "pytorch", "--enable-deterministic-inference"]
KERNELS += ["--cuda-graph-max-bs-decode", "8", "--cuda-graph-max-bs-prefill", "64"]
#: Several groups start on one device at once, and each may find less free memory than when it began to measure.
POOL = ["--mem-fraction-static", "0.5", "--max-total-tokens", "60000"]
#: By default Triton multiplies float32 as TF32. A prefill and a decode of the same tokens then differ so much that a
#: model with random weights samples different tokens.
ENVIRONMENT = {"TRITON_F32_DEFAULT": "ieee"}
#: `--gpu-id-step 0` puts all ranks on one device. That works, but an assertion in SGLang forbids it.
NO_ASSERTIONS = ("PYTHONOPTIMIZE", "1")
