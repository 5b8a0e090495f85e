"""What decides how a rank reads KV, besides its flags and weights: environment variables and kernel packages.

Either can change the meaning of KV without changing its size, which gives wrong text without any error.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from hashlib import blake2b
from importlib import metadata

from sglang_kevlar.upstream import saved_args

KERNEL_PACKAGES = (
    *("sglang", "sglang-kernel", "torch", "triton", "tilelang", "nvidia-cutlass-dsl", "amd-aiter"),
    *("flashinfer-python", "flash-attn-4", "sgl-fa3", "sgl-flash-mla", "sgl-deep-gemm", "sgl-deep-ep"),
    *("humming-kernels", "quack-kernels"),
)
#: How the variables of SGLang and its kernels begin. A test finds those in SGLang's source that begin otherwise.
_COUNTED = re.compile(
    r"""(SGLANG|SGL|AITER|ASCEND_USE|BIAS_PREP|CK|CUTE_DSL|DEEP|DG|FA|FLA|FLASH_ATTENTION|FLASHINFER|FLYDSL|FMHA|GDN
    |MINIMAX|MUSE|ROCM_QUICK|TIMM|TLX|TRITON|TRTLLM|USE_ROCM|USE_TRITON|XHS)_|IS_H200$|VIDEO_MAX_PIXELS$""",
    re.VERBOSE,
)
_HARMLESS = re.compile(
    r"""_(DIR|(?<!FAST_)PATH|FILE|HOME|WORKSPACE_BASE|(SOCKET|READY)_TEMPLATE)$  # paths
    |_(URL|ADDR|IP|HOST|ENDPOINT)$|_PORT(_|$)  # addresses, which include the service links of Kubernetes
    |^SGLANG_(LOG|LOGGING|OTLP|TRACE|PROFILE)_|_LOG_(LEVEL|TO_CONSOLE)$|_TIMEOUT(_|$)|_(API_KEY|SECRET|PASSWORD)$
    |^SGLANG_(KEVLAR|DISAGGREGATION)(_|$)  # ours, and those that differ between prefill and decode replicas
    |^SGLANG_(HICACHE_(FILE_BACKEND|HOST)_|(MM_FEATURE_CACHE|VLM_CACHE_SIZE)_MB$)  # sizes and places of caches
    # A launcher sets these for each host, rank or start.
    |^SGLANG_(RUN_ID|DISTRIBUTED_INIT_METHOD_OVERRIDE|FORCE_STREAM_INTERVAL|ENABLE_TP_MEMORY_INBALANCE_CHECK)$
    |^SGLANG_(ONE_VISIBLE_DEVICE_PER_PROCESS|BLOCK_NONZERO_RANK_CHILDREN|IS_FIRST_RANK_ON_NODE|LOCAL_IP_NIC)$
    |^SGLANG_(SET_CPU_AFFINITY|NUMA_BIND_V2|AUTO_NUMA_BIND|CPU_(OMP_THREADS_BIND|SERVERS|PACE|PACE_REPORTS))$
    |^SGLANG_(DP_RANK|RAY_BUNDLE_INDICES)$|^CUTE_DSL_ARCH$
    |^DG_JIT_USE_NVRTC$  # an import of SGLang overwrites it with SGLANG_DG_USE_NVRTC""",
    re.VERBOSE,
)


def counts(variable: str) -> bool:
    """Whether ranks that differ in this variable must not use each other's KV. An unknown one of SGLang counts."""
    return bool(_COUNTED.match(variable)) and not _HARMLESS.search(variable)


def _version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "not installed"


#: Read at import, because a forked rank runs the code that its fork server has loaded, whatever is installed since.
_VERSIONS = {f"the version of {package}": _version(package) for package in KERNEL_PACKAGES}


def kv_identity(environment: Mapping[str, str] = saved_args.environment) -> dict[str, str]:
    """This rank's identity, by the names that status and log show. A variable has a digest, as it may be a secret."""
    values = {name: os.fsencode(environment[name]) for name in sorted(filter(counts, environment))}
    return _VERSIONS | {name: blake2b(value, digest_size=8).hexdigest() for name, value in values.items()}
