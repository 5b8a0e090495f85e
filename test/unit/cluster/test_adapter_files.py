"""Groups join only with equal files of --lora-paths. Siblings compare the adapter of each request instead."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from kevlar_testing.fakes.preparation import CONFIG, Done, outcomes
from kevlar_testing.ports import free_port
from sglang_kevlar.config.configuration import ADAPTER_FILES, Configuration
from sglang_kevlar.config.plan import EXIT_CONFIG, KevlarArgs, Paths
from sglang_kevlar.siblings.handshake import _differences
from sglang_kevlar.weights.rank.adapter_copies import AdapterCopies

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

KINDS = ("sibling", "cluster")


@pytest.fixture(scope="module")
def launches(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Done]:
    """By kind and by the state of the adapter's files, such as "sibling old". The path is always the same."""
    top = tmp_path_factory.mktemp("adapter_files")
    model, adapter = top / "model", top / "adapter"
    model.mkdir()
    (model / "config.json").write_text(json.dumps(CONFIG))
    (model / "model.safetensors").touch()
    flags = ["--model-path", str(model), "--device", "cpu", "--lora-paths", f"a={adapter}"]
    kevlar = {
        "sibling": KevlarArgs(worker_groups=1, siblings=f"127.0.0.1:{free_port()}"),
        "cluster": KevlarArgs(worker_groups=1, listen=f"127.0.0.1:{free_port()}"),
    }

    def prepare(*states: str) -> dict[str, Done]:
        argv = {kind: ["--kevlar", msgspec.json.encode(kevlar[kind]).decode(), "--", *flags] for kind in KINDS}
        return outcomes(top, {f"{kind} {state}": (argv[kind], None) for kind in KINDS for state in states})

    done = prepare("missing")
    adapter.mkdir()
    (adapter / "adapter_config.json").write_text("{}")
    (adapter / "adapter_model.safetensors").write_text("old")
    done |= prepare("old", "equal")
    (adapter / "adapter_model.safetensors").write_text("new")
    return done | prepare("new")


def configurations(launches: dict[str, Done], kind: str) -> list[Configuration]:
    return [launches[f"{kind} {state}"].plan.configuration for state in ("old", "equal", "new")]


def test_a_pod_with_a_retrained_adapter_is_a_sibling_with_the_same_format_of_kv(launches: dict[str, Done]) -> None:
    old, _, new = configurations(launches, "sibling")
    assert _differences(old, new) == []
    assert old.tensor_format == new.tensor_format


def test_a_group_with_a_retrained_adapter_cannot_join(launches: dict[str, Done]) -> None:
    old, equal, new = configurations(launches, "cluster")
    assert old.differences(equal) == []
    assert [text.partition(":")[0] for text in old.differences(new)] == [ADAPTER_FILES]


def test_a_frontend_without_the_files_accepts_any_first_group(launches: dict[str, Done]) -> None:
    old, _, new = configurations(launches, "cluster")
    frontend = msgspec.structs.replace(
        old, other={name: old.other[name] for name in old.other.keys() - {ADAPTER_FILES}}
    )
    assert frontend.differences(old) == frontend.differences(new) == []


def test_kv_of_a_group_with_a_retrained_adapter_has_another_format(launches: dict[str, Done]) -> None:
    old, equal, new = configurations(launches, "cluster")
    assert old.tensor_format == equal.tensor_format != new.tensor_format


def test_ranks_load_the_files_that_the_launch_has_described(launches: dict[str, Done]) -> None:
    launch = launches["cluster old"]
    (copy,) = Path(Paths(str(launch.directory)).adapters, "copies").iterdir()
    lora_id = launch.plan.configuration.other["lora_paths"].split("'")[3]
    files = AdapterCopies(str(copy.parents[1]), 0).files(lora_id, str(launch.directory.with_name("adapter")), None)
    assert (files.folder / "adapter_model.safetensors").read_text() == "old"


def test_a_launch_that_cannot_read_its_adapter_serves_with_no_other(launches: dict[str, Done]) -> None:
    sibling, cluster = (launches[f"{kind} missing"] for kind in KINDS)
    assert sibling.plan.kevlar.siblings is None and "does not exist" in sibling.stderr
    assert cluster.status == EXIT_CONFIG and "does not exist" in cluster.stderr
