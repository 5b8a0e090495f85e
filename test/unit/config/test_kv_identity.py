"""Which environment variables and packages keep ranks from using each other's KV."""

from __future__ import annotations

import re
from importlib import metadata, util
from pathlib import Path

import pytest

from kevlar_testing.paths import REPOSITORY
from sglang_kevlar.config.kv_identity import _COUNTED, KERNEL_PACKAGES, counts, kv_identity

#: Variables in SGLang's source that do not begin like those that count, by why they change no KV.
HARMLESS = {
    "the place of a process": r"""(LOCAL_)?(RANK|SIZE|WORLD_SIZE|HOSTNAME) HOST_IP MASTER_.* MS_.* DEVICE_ID
        CUDA_(VISIBLE_DEVICES|DEVICE_.*) ZE_.* ASCEND_NPU_PHY_ID CU_NUM GPU_ARCHS (OMP|MKL)_NUM_THREADS""",
    "communication": r"""(NCCL|NVSHMEM|MC|MOONCAKE|MORI|UCX|SICL|CCL|HCCL|DEEPEP_HCCL|ASCEND_MF|TORCH_DIST.*)_.*
        EP_REUSE_NCCL_COMM ENABLE_ASCEND_TRANSFER_WITH_MOONCAKE TORCH_SYMM_MEM_.* TORCH_HCCL_BLOCKING_WAIT""",
    "storage and loading": r"(AWS|RUNAI|FLEXKV|UMBP|HF_HUB)_.* REMOTE_EIC_YAML",
    "compilers and paths": r""".*_(HOME|DIR) (LD_LIBRARY_|CUDA_|ROCM_)?PATH TMPDIR PPU_SDK CXX(FLAGS)? MAX_JOBS
        (CARGO|CC|PYO3)_.* LIBTORCH.* RUSTFLAGS TORCHINDUCTOR_USE_STATIC_CUDA_LAUNCHER""",
    "the runtime's memory": r"(HIP|HSA|GPU_PINNED)_.* TORCH_CUBLAS_WORKSPACE_CACHE",
    "logs and debugging": r""".*_LOG_LEVEL (CUDA_COREDUMP|TENSOR_DUMP|WAVE_DUMP|DUMPER|OTEL|GITHUB|ROCPROFILER)_.*
        CUDA_ENABLE_USER_TRIGGERED_COREDUMP MEGA_USE_NCU RUNNER_TEMP""",
    "the frontend and the queue": r"""AIP_PREDICT_ROUTE DISABLE_OPENAPI_DOC EXA_API_KEY REQUEST_TIMEOUT
        EPOCHAL_API_KEY FASTOKENS_BPE_THREADS TOKENIZERS_PARALLELISM IN_BATCH_PREFIX_CACHING_.*""",
}
_NAME = rb"([A-Z][A-Z0-9_]+)"
_READS = [
    re.compile(pattern.replace(b"NAME", _NAME))
    for pattern in (
        rb"""(?:[Ee]nviron|[Ee]nv(?:_\w+)?)(?:\.get|\.setdefault|\.pop)?[(\[]\s*["']NAME["']""",
        rb'_ENV\w* = "NAME"',
        rb'"NAME" (?:not )?in os\.environ',
        rb"\n    NAME = Env[A-Z]",
    )
]


def variables_in(*folders: Path) -> set[str]:
    files = [path for folder in folders for path in folder.rglob("*") if path.suffix in (".py", ".cuh", ".cu", ".cpp")]
    return {name.decode() for text in map(Path.read_bytes, files) for read in _READS for name in read.findall(text)}


@pytest.mark.gate
def test_every_variable_in_sglangs_source_counts_or_is_listed_as_harmless() -> None:
    source = Path(util.find_spec("sglang").origin).parent
    read = variables_in(source / "srt", source / "kernels", source / "jit_kernel")
    assert {"SGLANG_MAMBA_CONV_DTYPE", "FLA_USE_FAST_OPS", "NCCL_ALGO"} <= read
    harmless = re.compile("|".join(" ".join(HARMLESS.values()).split()))
    assert [name for name in sorted(read) if not (_COUNTED.match(name) or harmless.fullmatch(name))] == []


def test_no_variable_that_this_package_or_its_manifests_set_counts() -> None:
    sets = re.compile(r'environ(?:\["(\w+)"\] =|\.setdefault\("(\w+)")|name: ([A-Z_]{5,})|"(\w+_DIR)"')
    files = [*(REPOSITORY / "python").rglob("*.py"), *(REPOSITORY / "docker").rglob("*.yaml")]
    names = {"".join(found) for path in files for found in sets.findall(path.read_text())}
    assert "SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE" in names
    # Only a frontend without ranks skips this check.
    assert set(filter(counts, names)) == {"SGLANG_SKIP_SGL_KERNEL_VERSION_CHECK"}


@pytest.mark.parametrize(
    "name",
    [
        "SGLANG_MAMBA_CONV_DTYPE",
        "SGLANG_DISABLE_DSA_INDEXER_FUSION",
        "SGLANG_OF_A_LATER_RELEASE",
        "SGL_DSA_TOPK_ROW_SPLIT",
        "FLASHINFER_NVFP4_4OVER6",
        "FLA_USE_FAST_OPS",
        "USE_TRITON_W8A8_FP8_KERNEL",
        "SGLANG_CPU_QUANTIZATION",
        "SGLANG_USE_AITER_FP8_PER_TOKEN",
        "SGLANG_OPT_USE_INKLING_FUSED_LOG_TAU",
        "SGLANG_OPT_CUDA_GRAPH_FILL_FAST_PATH",
        "SGLANG_OPT_MAMBA_HOST_ONLY_CHECKPOINT",
        "SGLANG_DSA_INDEXER_BF16_LOGITS",
    ],
)
def test_a_variable_that_may_change_kv_counts_without_its_value_being_shown(name: str) -> None:
    identities = [kv_identity(environment) for environment in ({}, {name: "secret"}, {name: "other\udcff"})]
    assert len({str(identity) for identity in identities}) == 3 and "secret" not in str(identities)


def test_equal_replicas_in_different_pods_have_one_identity() -> None:
    links = ("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_HTTP", "PORT", "PORT_80_TCP", "PORT_80_TCP_PROTO")
    names = [f"{service}_{link}" for service in ("SGLANG", "SGLANG_ROUTER", "TRITON_SERVER") for link in links]
    names += [
        "HOSTNAME",
        "POD_IP",
        "CUDA_VISIBLE_DEVICES",
        "RAY_JOB_ID",
        "LWS_WORKER_INDEX",
        "NCCL_SOCKET_IFNAME",
        "SGLANG_RUN_ID",
        "DG_JIT_USE_NVRTC",
        "SGLANG_HOST_IP",
        "SGLANG_CACHE_DIR",
        "TRITON_CACHE_DIR",
        "FLASHINFER_WORKSPACE_BASE",
        "SGLANG_KEVLAR_PARENT",
        "SGLANG_CPU_SERVERS",
        "SGLANG_RAY_BUNDLE_INDICES",
        "SGLANG_LOG_MS",
        "SGLANG_WARMUP_TIMEOUT",
        "SGLANG_ADMIN_API_KEY",
    ]
    assert kv_identity(dict.fromkeys(names, "1")) == kv_identity({})


def test_each_kernel_package_that_sglang_requires_has_its_version_in_the_identity() -> None:
    required = {re.split(r"[^\w-]", each)[0].replace("_", "-") for each in metadata.requires("sglang")}
    kernels = {name for name in required if re.search(r".-kernel|flash|gemm|cutlass|tilelang|sgl-fa", name)}
    assert kernels and kernels <= set(KERNEL_PACKAGES)
    assert kv_identity({})["the version of torch"] == metadata.version("torch")
