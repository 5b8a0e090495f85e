"""SGLang's commands in our images: which processes are detected as servers, and which server they start."""

from __future__ import annotations

import functools
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from sglang_kevlar.config.api_keys import KEY_ENVIRONMENTS, SERVER_KEYS
from sglang_kevlar.upstream import command
from sglang_kevlar.upstream.command import REPLACE, flags

REPOSITORY = Path(__file__).parents[3]
#: given to `python -c`, which must not count as a start of the server
IMPORT_ONLY = (Path(__file__).parent.with_name("programs") / "import_launch_server.py").read_text()
FAKES = {
    "sglang/__init__.py": "",
    "sglang/launch_server.py": "import sys; print('upstream', sys.argv[1:])",
    # In place of the real package, which would start a server.
    "sglang_kevlar/__init__.py": "",
    "sglang_kevlar/launch_server.py": "import sys; print('ours', sys.argv[1:])",
    "sglang_kevlar/launch_router.py": "import sys; print('our router', sys.argv[1:])",
    "sglang_kevlar/drop_in.py": "import sys; print('drop-in', sys.argv[1:])",
    "sglang_kevlar/runtime/__init__.py": "",
    "sglang_kevlar/runtime/stock.py": "import sys; print('upstream with keys', sys.argv[1:])",
    "sglang_kevlar/upstream/__init__.py": "",
}


@pytest.mark.parametrize(
    ("words", "value", "has_hook", "warns"),
    [
        ("-m sglang.launch_server", "auto", False, True),
        ("/bin/sglang serve M", "1", False, True),
        ("-m sglang.launch_server", "auto", True, False),
        ("-m sglang.launch_server", "0", False, False),
        ("/bin/sglang serve M --model-type kevlar", "1", False, False),
        ("-m sglang_kevlar.runtime.stock", "1", False, False),
    ],
)
def test_the_variable_is_not_ignored_silently_outside_our_images(words, value, has_hook, warns, monkeypatch, capsys):
    monkeypatch.setattr(command, "replace", functools.cache(lambda: None))
    if has_hook:
        command.replace()
    monkeypatch.setattr(sys, "orig_argv", ["python3", *words.split()])
    monkeypatch.setenv(REPLACE, value)
    command.warn_if_ignored()
    assert ("works only in SGLang-Kevlar's images" in capsys.readouterr().err) == warns


@pytest.mark.parametrize(
    ("argv", "original", "given"),
    [
        (["-m", "--port", "1"], ["python3", "-m", "sglang.launch_server", "--port", "1"], ["--port", "1"]),
        (["-m", "-m"], ["python3", "-u", "-X", "dev", "-m", "sglang.launch_server", "-m"], ["-m"]),
        (["-m", "a"], ["python3", "-msglang.launch_server", "a"], ["a"]),
        (["-m"], ["python3", "-m", "sglang.launch_server"], []),
        (["-m", "a"], ["python3", "-m", "sglang_router.launch_router", "a"], ["a"]),
        (["-m", "a"], ["python3", "-m", "sglang_router.launch_server", "a"], None),
        (["-m", "sglang.launch_server"], ["python3", "-m", "pytest", "sglang.launch_server"], None),
        (["-m", "--help"], ["python3", "-m", "sglang_kevlar.launch_server", "--help"], None),
        (["/bin/sglang", "serve", "--port", "1"], ["python3", "/bin/sglang", "serve", "--port", "1"], ["--port", "1"]),
        (
            ["sglang", "serve", "M", "--tp", "2"],
            ["python3", "sglang", "serve", "M"],
            ["--model-path", "M", "--tp", "2"],
        ),
        (["/bin/sglang", "serve"], ["python3", "/bin/sglang", "serve"], []),
        (["/bin/sglang", "version"], ["python3", "/bin/sglang", "version"], None),
        (["-c"], ["python3", "-c", IMPORT_ONLY], None),
        ([""], ["python3"], None),
        ([], [], None),
    ],
)
def test_sglang_server_commands_are_detected(argv: list[str], original: list[str], given: list[str] | None) -> None:
    assert flags(argv, original) == given


@pytest.fixture
def run(tmp_path: Path):
    """Runs Python with the image's ``.pth`` file, and with fake packages that only print which one was started."""
    site = tmp_path / "site"
    command = REPOSITORY / "python/sglang_kevlar/upstream/command.py"
    for name, text in {**FAKES, "sglang_kevlar/upstream/command.py": command.read_text()}.items():
        (site / name).parent.mkdir(parents=True, exist_ok=True)
        (site / name).write_text(text)
    # Python runs .pth files automatically only in site-packages. In a virtual environment it runs them twice.
    (site / "sitecustomize.py").write_text(f"import site; site.addsitedir({str(site)!r})\n" * 2)
    line = re.search(r"echo '(.*)' >\S*_command\.pth", (REPOSITORY / "docker/install.sh").read_text())
    assert line is not None
    (site / "image.pth").write_text(line[1])

    def run(*arguments: str, replace: str | None) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "PYTHONPATH": str(site)} | ({} if replace is None else {REPLACE: replace})
        return subprocess.run(
            [sys.executable, *arguments], env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=60
        )

    return run


@pytest.mark.parametrize("replace", [None, "", "0"])
def test_sglangs_command_starts_sglangs_server_by_default(run, replace: str | None) -> None:
    done = run("-m", "sglang.launch_server", "--tp", "2", replace=replace)
    assert done.stdout == "upstream ['--tp', '2']\n"
    assert len(done.stderr.splitlines()) == done.stderr.count("without failover") == (0 if replace == "0" else 1)


@pytest.mark.parametrize(("replace", "field"), list(zip([None, "0"], SERVER_KEYS, strict=True)))
def test_sglangs_server_gets_the_keys_of_our_variables(run, monkeypatch, replace: str | None, field: str) -> None:
    monkeypatch.setenv(KEY_ENVIRONMENTS[field], "secret")
    assert (
        run("-m", "sglang.launch_server", "--tp", "2", replace=replace).stdout == "upstream with keys ['--tp', '2']\n"
    )


def test_auto_hands_the_whole_command_of_a_server_to_the_drop_in(run) -> None:
    done = run("-u", "-m", "sglang.launch_server", "--tp", "2", replace="auto")
    assert (done.stdout, done.stderr) == ("drop-in ['-u', '-m', 'sglang.launch_server', '--tp', '2']\n", "")


@pytest.mark.parametrize("replace", [None, "auto"])
@pytest.mark.parametrize("given", [["--help"], ["--model-type", "kevlar"], ["--model-type=kevlar"]])
def test_a_command_that_would_not_start_sglangs_server_is_left_alone(run, replace: str | None, given) -> None:
    done = run("-m", "sglang.launch_server", *given, replace=replace)
    assert (done.stdout, done.stderr) == (f"upstream {given}\n", "")


@pytest.mark.parametrize(
    ("module", "remedy"), [("sglang_router.launch_router", "set it to 1"), ("dynamo.sglang", "sglang-kevlar router")]
)
def test_auto_leaves_routers_and_embedded_servers_alone_and_says_so(run, module: str, remedy: str) -> None:
    warning, not_installed = run("-m", module, replace="auto").stderr.splitlines()
    assert "without failover" in warning and remedy in warning
    assert "No module named" in not_installed


def test_sglangs_command_starts_kevlar_if_the_variable_is_set(run) -> None:
    assert run("-u", "-m", "sglang.launch_server", "--tp", "2", replace="1").stdout == "ours ['--tp', '2']\n"
    assert run("-c", IMPORT_ONLY, replace="1").stdout == "upstream []\n", "a process of --stock"


def test_the_variable_starts_our_router_where_sglang_router_is_not_installed(run) -> None:
    command = ("-m", "sglang_router.launch_router", "--port", "1")
    assert run(*command, replace="1").stdout == "our router ['--port', '1']\n"
    assert "No module named 'sglang_router'" in run(*command, replace=None).stderr


def test_an_invalid_value_of_the_variable_starts_nothing(run) -> None:
    done = run("-m", "sglang.launch_server", replace="yes")
    assert done.returncode == 78 and done.stdout == "" and "SGLANG_KEVLAR_REPLACE must be 1" in done.stderr
    assert run("-c", "print('other')", replace="yes").stdout == "other\n"
