"""Invalid flags are reported immediately, with suggestions, and no valid flag is rejected."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kevlar_testing import warm
from sglang_kevlar import demo, serve_command
from sglang_kevlar.config import flag_errors, given_flags
from sglang_kevlar.runtime.launcher import engine_environment

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ("--modle-path m", "unknown flag --modle-path; did you mean --model-path?"),
        ("--model-path m --worker-group=2", "unknown flag --worker-group; did you mean --worker-groups?"),
        ("--model_path m", "unknown flag --model_path; did you mean --model-path?"),
        ("--model m -tp 2", "unknown flag -tp; did you mean --tp-size?"),
        (
            "--model m --zzz 1 --portt 1",
            "unknown flag --zzz; --help-all lists all flags\n  unknown flag --portt; did you",
        ),
        ("--tp 2", "no model specified"),
        ("--model-path /no/such", "--model-path /no/such: no such directory"),
        ("--model m --tokenizer-path=./none", "--tokenizer-path ./none: no such directory"),
        ("--model=~/none", "--model ~/none: no such directory; shells do not expand ~"),
        ("--model-path models/of/mine", "--model-path models/of/mine: no such directory"),
        ("--model-path mine/", "--model-path mine/: no such directory"),
        ("--config none.yaml", "--config none.yaml: No such file or directory"),
        ("--model m --config", "argument --config: must be a .yaml or .yml file, got ''"),
        ("--model m --tp-size two", "argument --tp-size/--tensor-parallel-size: invalid int value: 'two'"),
        ("--model m --mem-fraction-static=80%", "argument --mem-fraction-static: invalid float value: '80%'"),
        ("--model m --dtype fp16", "argument --dtype: invalid choice: 'fp16' (choose from"),
        ("--model m --port --tp-size 2", "argument --port: expected one argument"),
        ("--model m --tp-size 0", "argument --tp-size: must be at least 1, got 0"),
        ("--model m --port 70000", "argument --port: must be 0 to 65535, got 70000"),
    ],
)
def test_an_invalid_flag_is_reported_by_name(argv: str, message: str, capsys: pytest.CaptureFixture) -> None:
    with pytest.raises(SystemExit) as exit_:
        flag_errors.exit_on_mistake(argv.split())
    assert exit_.value.code == 2
    assert capsys.readouterr().err.startswith(f"sglang-kevlar: error: {message}")


FILE = """
model: m
device: cpu
tensor-parallel-size: 2
enable-metrics: true
trust-remote-code: false
load-format: false
numa-node: [0, 1]
keep-kv: off
lora-paths: []
json-model-override-args: {a: 1}
"""


def test_flags_in_a_config_file_are_read_before_sglang_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "flags.yaml"
    file.write_text(FILE, "utf-8-sig")
    for given in (["--config", str(file)], [f"--config={file}"]):
        argv = given_flags.with_canonical_names([*given, "--tp", "4"])
        flags = (
            "--model-path=m --device=cpu --tp-size=2 --enable-metrics --load-format=false --numa-node 0 1 --keep-kv=off"
        )
        assert given_flags.with_file(argv) == [
            *flags.split(), '--json-model-override-args={"a": 1}', "--config", str(file), "--tp-size", "4"
        ]  # fmt: skip
    assert given_flags.value(argv, "--tp-size") == "4"
    monkeypatch.setattr(os, "environ", {"CUDA_VISIBLE_DEVICES": "3"})
    engine_environment.prepare(argv)
    assert os.environ["CUDA_VISIBLE_DEVICES"] == ""


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("model-path: m".encode("utf-16"), "--config FILE: is not text in UTF-8"),
        (b"a: [", "--config FILE: is not valid YAML: while parsing"),
        (b"--tp-size 2", "--config FILE: must be a mapping from flags to values"),
        (b"model: m\napi-key:", "--config FILE: api-key has no value"),
        (b"tp-size: 2", "no model specified"),
        (b"prot: 2", "unknown flag --prot; did you mean --port?"),
        (b"{model: m, tp-size: 0}", "argument --tp-size: must be at least 1, got 0"),
    ],
)
def test_an_invalid_config_file_is_reported(
    content: bytes, message: str, tmp_path: Path, capsys: pytest.CaptureFixture
) -> None:
    file = tmp_path / "flags.yaml"
    file.write_bytes(content)
    with pytest.raises(SystemExit):
        flag_errors.exit_on_mistake(["--config", str(file)])
    assert capsys.readouterr().err.startswith(f"sglang-kevlar: error: {message.replace('FILE', str(file))}")


def test_possibly_valid_flags_are_left_to_sglangs_parser(tmp_path: Path) -> None:
    (tmp_path / "a model").mkdir()
    for argv in (
        ["--model", "org/name", "--tensor-par", "2", "--served-model-name", "--a name with spaces"],
        ["--model-path", str(tmp_path), "--no-lora-strict-loading", "--cuda-graph-tc-compiler", "eager"],
        ["--model-path", "s3://bucket/a/b", "--mem-fraction-static=0.5", "--", "--modle"],
        ["--model-path", "owner/name/folder/weights-Q4.gguf"],
        [f"--model-path={tmp_path}/a model", "--random-seed", "-1"],
    ):
        flag_errors.exit_on_mistake(argv)


def test_aliases_and_prefixes_get_their_canonical_names() -> None:
    given = "--tp 2 --model=m --dty half --nccl-init-addr h:1 --worker-groups 1 --no --d -- --tp"
    named = "--tp-size 2 --model-path=m --dtype half --dist-init-addr h:1 --worker-groups 1 --no --d -- --tp"
    assert given_flags.with_canonical_names(given.split()) == named.split()


def test_options_read_from_source_match_sglangs_parser() -> None:
    done = warm.program(PROGRAMS / "print_sglang_options.py")
    options = json.loads(done.stdout.splitlines()[-1])
    assert len(options) > 300, done.stderr
    assert flag_errors._unknown([*options, "--no-such"]) == ["--no-such"]
    declared = [*given_flags.declared_values()]
    assert len(declared) > 200
    for names, value in declared:
        for name in names:
            kind, choices = options[name]
            assert kind == value["type"].__name__, name
            assert value["choices"] is None or [*value["choices"]] == choices, name


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("launch_server --modle-path m", "unknown flag --modle-path; did you mean --model-path?"),
        (
            "launch_worker_group --join 127.0.0.1:9 --worker-groups 2",
            "--worker-groups: this flag is for the server, not for a worker group",
        ),
        ("launch_server --nnodes 2 --node-r 2 --nccl-init-addr h:1", "argument --node-rank: must be 0 to 1, got 2"),
        (
            "launch_server --nnodes 2 --worker-groups 2 --dist-init-addr h:1",
            "argument --nnodes: all hosts together are one worker group; leave --worker-groups out",
        ),
    ],
)
def test_errors_are_reported_without_importing_sglang_or_contacting_a_server(command: str, message: str) -> None:
    module, *argv = command.split()
    program = PROGRAMS / "run_command.py"
    done = subprocess.run([sys.executable, program, module, *argv], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (2, "[]\n")
    assert done.stderr == f"sglang-kevlar: error: {message}\n"


@pytest.mark.parametrize("flag", ["--worker-group", "--standby-groups"])
def test_the_demo_fetches_no_model_for_wrong_flags(flag: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo, "flags", lambda: pytest.fail("it fetched the model"))
    with pytest.raises(SystemExit) as exit_:
        serve_command.run(["--demo", flag, "x"])
    assert exit_.value.code == 2


@pytest.mark.slow
def test_config_file_is_read_as_utf_8_in_any_locale_and_an_empty_entry_is_unset(tmp_path: Path) -> None:
    file = tmp_path / "flags.yaml"
    file.write_text("# für zwei\nmodel-path: org/name\nserved-model-name:\nweight-version: é\n", encoding="utf-8")
    environment = {**os.environ, "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, PROGRAMS / "print_parsed_config.py", file]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr[-2000:]
    assert json.loads(done.stdout.splitlines()[-1]) == [None, "é"]
