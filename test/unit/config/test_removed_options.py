"""Commands that were written for an earlier SGLang release are translated for SGLang 1.0."""

from __future__ import annotations

import pytest

from sglang_kevlar.config import removed_flags
from sglang_kevlar.upstream.adapter import removed_options
from sglang_kevlar.upstream.adapter.removed_options import CannotTranslateError, translate

DSA = "--dsa-paged-mqa-logits-backend"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("--disable-cuda-graph --tp-size 2", "--disable-decode-cuda-graph --disable-prefill-cuda-graph --tp-size 2"),
        ("--tp 4 --dp-size 2 --enable-dp-attention", "--tp 4 --attn-dp-size 2"),
        ("--enable-dp-attention --dp=2", "--attn-dp-size 2"),
        ("--tool-call-parser qwen25", "--tool-call-parser qwen"),
        ("--tool-call-parser=glm45", "--tool-call-parser glm"),
        ("--monokernel-backend amd --show-time-cost", "--enable-amd-monokernel"),
        ("--sm-group-num 8 --port 1", "--port 1"),
    ],
)
def test_removed_flags_and_values_get_their_successors(old, new):
    result = translate(old.split(), {})
    assert result.argv == new.split() and result.changes


@pytest.mark.parametrize(
    ("old", "in_1_0_1", "in_1_0_2"),
    [
        ("--monokernel-backend msa", "--enable-nvidia-megakernel", "--enable-megakernel"),
        ("--enable-nvidia-megakernel", "--enable-nvidia-megakernel", "--enable-megakernel"),
        ("--enable-cp-decode-attn-tp", "--enable-cp-decode-attn-tp", "--cp-decode-attn-mode tp"),
        (f"{DSA} cutedsl", f"{DSA} cutedsl", f"{DSA} flashinfer"),
    ],
)
def test_each_release_of_1_0_gets_its_own_spelling(monkeypatch, old, in_1_0_1, in_1_0_2):
    monkeypatch.setattr(removed_options, "is_1_0_1", lambda: True)
    assert translate(old.split(), {}).argv == in_1_0_1.split()
    monkeypatch.setattr(removed_options, "is_1_0_1", lambda: False)
    assert translate(old.split(), {}).argv == in_1_0_2.split()


@pytest.mark.parametrize("line", ["--dp-size 2", "--tool-call-parser qwen", "--tool-call-parser", "--port=1 -h"])
def test_a_current_command_is_unchanged(line):
    result = translate(line.split(), {"SGLANG_LOG_MS": "1", "PATH": "/bin"})
    assert (result.argv, result.variables, result.changes) == (line.split(), {}, [])


@pytest.mark.parametrize(
    ("environment", "argv", "variables"),
    [
        ({"SYNC_TOKEN_IDS_ACROSS_TP": "1"}, [], {"SGLANG_SYNC_TOKEN_IDS_ACROSS_TP": "1"}),
        ({"SGL_LOG_MS": "1"}, [], {"SGLANG_LOG_MS": "1"}),
        ({"SGLANG_USE_CUDA_IPC_TRANSPORT": "true"}, ["--mm-feature-transport", "cuda_ipc"], {}),
        ({"SGLANG_USE_CUDA_IPC_TRANSPORT": "0"}, [], {}),
        ({"SGLANG_PREFILL_DELAYER_MAX_DELAY_PASSES": "9"}, ["--prefill-delayer-max-delay-passes", "9"], {}),
    ],
)
def test_removed_variables_get_their_successors(environment, argv, variables):
    result = translate(["--port", "1"], environment)
    assert result.argv == [*argv, "--port", "1"]
    assert result.variables == variables | dict.fromkeys(environment)


@pytest.mark.parametrize("line", ["--enable-pdmux", "--moe-runner-backend triton_kernel", "--schedule-policy=priority"])
def test_an_option_without_a_successor_is_refused_with_a_remedy(line):
    with pytest.raises(CannotTranslateError, match=r"was removed in SGLang 1\.0.*behind the router"):
        translate(line.split(), {})


def test_a_config_file_is_translated_too_with_one_warning(tmp_path, capsys):
    file = tmp_path / "server.yaml"
    file.write_text("disable-cuda-graph: true\ntool-call-parser: qwen25\nport: 1\n")
    argv = removed_flags.translated(["--config", str(file), "--port", "2"])
    assert " ".join(argv) == (
        "--disable-decode-cuda-graph --disable-prefill-cuda-graph --tool-call-parser qwen --port=1 --port 2"
    )
    (warning,) = capsys.readouterr().err.splitlines()
    assert "--tool-call-parser=qwen25 -> --tool-call-parser qwen" in warning


def test_every_option_that_sglang_removed_is_translated_or_refused():
    from sglang.srt.arg_groups.choices import REMOVED_CHOICES
    from sglang.srt.environ import REMOVED_ENVS
    from sglang.srt.server_args import REMOVED_FLAGS, RENAMED_KWARGS

    assert REMOVED_FLAGS.keys() <= {*removed_options.removed_switches(), removed_options.MONOKERNEL}
    assert RENAMED_KWARGS == removed_options.RENAMED_KEYWORDS
    for field, values in REMOVED_CHOICES.items():
        assert values.keys() <= removed_options.removed_values()["--" + field.replace("_", "-")].keys()
    for name in REMOVED_ENVS.keys() - set(removed_options.ENGRAM_VARIABLES):
        assert translate([], {name: "1"}).variables[name] is None


def test_sglang_accepts_every_successor():
    import argparse

    from sglang.srt.server_args import ServerArgs

    parser = argparse.ArgumentParser(allow_abbrev=False)
    ServerArgs.add_cli_args(parser)
    successors = [*removed_options.removed_switches().values(), *removed_options.SWITCH_VARIABLES.values()]
    successors += [translate([removed_options.MONOKERNEL, value], {}).argv for value in ("amd", "msa")]
    successors += [(flag, "1") for flag in removed_options.VALUE_VARIABLES.values()]
    for flag, values in removed_options.removed_values().items():
        successors += [(flag, new) for new in values.values() if new]
    for arguments in successors:
        assert parser.parse_known_args(["--model-path", "m", *arguments])[1] == []
