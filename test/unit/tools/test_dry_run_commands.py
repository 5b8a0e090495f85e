"""``--dry-run`` on every command that starts a server: those of the README, and those that would be refused."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import Server
from kevlar_testing.paths import REPOSITORY, UNIT_PROGRAMS
from kevlar_testing.ports import free_port
from sglang_kevlar.config import gpu_driver
from sglang_kevlar.config.plan import EXIT_CONFIG

pytestmark = pytest.mark.gate

#: The ways to start a server, anywhere in a line, so that `docker run IMAGE ...` counts too.
_STARTS = re.compile(
    r"python3? -m (?P<module>sglang_kevlar\.launch_\w+)|sglang-kevlar (?P<command>serve|router|worker-group)\b"
    r"|(?P<script>scripts/serve)\b"
)


def commands_in(page: str) -> Iterator[list[str]]:
    """The module and the arguments of each command in the page's code blocks that starts a server."""
    for block in re.findall(r"^ *```\w*\n(.*?)^ *```", page, re.MULTILINE | re.DOTALL):
        for line in block.replace("\\\n", " ").splitlines():
            if (found := _STARTS.search(line)) is None:
                continue
            arguments = shlex.split(re.split(r" &|;| \|", line[found.end() :])[0], comments=True)
            if found["module"]:
                yield [found["module"], *arguments]
            else:
                demo = ["--demo"] if found["script"] and "--model-path" not in arguments else []
                yield ["sglang_kevlar", found["command"] or "serve", *demo, *arguments]


def on_this_host(command: list[str], model: Path) -> list[str]:
    """With a tiny model for the README's, and closed local ports for its addresses."""
    words = []
    for before, word in zip(["", *command], command, strict=False):
        is_model = before in ("--model-path", "--model", "serve") and not word.startswith("-")
        if is_model:
            word = str(model)
        elif word.startswith(("http://", "https://")):
            word = f"http://127.0.0.1:{free_port()}"
        elif before in ("--join", "--listen", "--dist-init-addr"):
            word = f"127.0.0.1:{free_port()}"
        words.append(word)
    return words


def dry_runs(commands: Sequence[Sequence[str]]) -> list[tuple[int, str]]:
    done = warm.program(UNIT_PROGRAMS / "print_dry_runs.py", *(json.dumps([*each, "--dry-run"]) for each in commands))
    assert done.returncode == 0, done.stderr
    return [tuple(json.loads(line)) for line in done.stdout.splitlines()]


def test_commands_are_found_behind_other_words_and_across_lines() -> None:
    page = "sglang-kevlar serve A\n```sh\ndocker run x \\\n  python3 -m sglang_kevlar.launch_server --tp 2 &\n"
    page += "bin/sglang-kevlar router --port 1  # a remark\nsglang-kevlar ctl status\n./scripts/serve\n```"
    assert list(commands_in(page)) == [
        ["sglang_kevlar.launch_server", "--tp", "2"],
        ["sglang_kevlar", "router", "--port", "1"],
        ["sglang_kevlar", "serve", "--demo"],
    ]


def test_the_readmes_advice_to_add_dry_run_works_on_each_of_its_commands(models: Path) -> None:
    readme = (REPOSITORY / "README.md").read_text()
    commands = [on_this_host(command, models / "llama-f32") for command in commands_in(readme)]
    assert "--dry-run" in readme and commands
    for command, (status, said) in zip(commands, dry_runs(commands), strict=True):
        assert status == 0 and re.search("This command starts|These flags are valid", said), (command, said)


def check(cases: dict[str, tuple[int, str]], models: Path) -> None:
    values = {"model": models / "llama-f32", "closed": f"127.0.0.1:{free_port()}", "text": __file__}
    commands = [f"sglang_kevlar{case}".format(**values).split() for case in cases]
    results = dict(zip(cases, dry_runs(commands), strict=True))
    wrong = {
        case: (status, said)
        for case, (status, said) in results.items()
        if status != cases[case][0] or cases[case][1] not in said or "Traceback" in said
    }
    assert not wrong, "\n".join(f"{case}: {status}\n{said}" for case, (status, said) in wrong.items())


def test_a_dry_run_fails_where_the_launch_would_certainly_be_refused(models: Path) -> None:
    cases = {
        " serve {model} --worker-group 2": (2, "did you mean --worker-groups"),
        " serve /no/such/model": (2, "no such directory"),
        " serve {model} --stock --no-such-flag": (2, "unknown flag"),
        " serve {model} --nnodes 2 --dist-init-addr {closed} --worker-groups 2": (2, "leave --worker-groups out"),
        " serve {model} --device cuda --encoder-only": (EXIT_CONFIG, "not supported"),
        " serve {model} --device cpu --spare-gpus 1": (EXIT_CONFIG, "runs on CPUs"),
        ".launch_server --model-path {model} --admin-port 30000": (EXIT_CONFIG, "--port is the same"),
        ".launch_server --model-path {model} --worker-groups 0": (2, "nothing would serve"),
        " router --router-mode relay --worker-urls http://{closed} --ca-cert-paths /no/such.pem": (2, "/no/such.pem"),
        " router --router-mode relay --check --ca-cert-paths {text}": (EXIT_CONFIG, "cannot be used"),
        " router --router-mode token --port 0": (2, "must not be 0"),
        " serve {model} --listen 127.0.0.1:30000": (EXIT_CONFIG, "--listen 30000: --port is the same"),
        " worker-group --join {closed} --standby --prefill": (2, "cannot be used with --standby"),
    }
    check(cases, models)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        " serve {model}",
        " serve {model} --nnodes 2 --dist-init-addr {closed}",
        " serve {model} --worker-groups 0 --worker-urls http://{closed}",
        " router --router-mode token --worker-urls http://{closed}",
        " router --router-mode relay --worker-urls http://{closed}",
    ],
)
def test_a_dry_run_finds_what_a_launch_meets_when_it_opens_ports_and_files(models: Path, command: str) -> None:
    cases = {
        "--admin-port 30000": (EXIT_CONFIG, "--admin-port 30000: --port is the same"),
        "--prometheus-port 30000": (EXIT_CONFIG, "--prometheus-port 30000: --port is the same"),
        "--ssl-certfile {text} --ssl-keyfile {text}": (EXIT_CONFIG, "in PEM format"),
        "--ca-cert-paths {text}": (EXIT_CONFIG, "--ca-cert-paths cannot be used"),
        "--log-dir {text}/logs": (2, "is not a directory"),
    }
    if "relay" not in command:
        cases[f"--run-dir /tmp/{100 * 'x'}"] = EXIT_CONFIG, "characters too long"
        cases["--run-dir {model}"] = EXIT_CONFIG, "holds files that are not ours"
        cases["--encoder-only"] = EXIT_CONFIG, "not supported"
    check({f"{command} {flags}": result for flags, result in cases.items()}, models)


@pytest.mark.slow
def test_a_dry_run_follows_what_a_launch_derives_from_its_flags(models: Path) -> None:
    nodes = " serve {model} --device cpu --tp-size 2 --nnodes 2 --dist-init-addr"
    cases = {
        f"{nodes} 127.0.0.1:29999": (EXIT_CONFIG, "--listen 30000: --port is the same"),
        f"{nodes} 127.0.0.1:20000": (0, "wait up to 600 s"),
        " router --router-mode token --enable-http2": (EXIT_CONFIG, "needs a server that is there at the start"),
    }
    check(cases, models)


@pytest.mark.slow
def test_a_dry_run_creates_no_folder_for_crash_dumps(models: Path, tmp_path: Path) -> None:
    check({f" serve {{model}} --device cpu --crash-dump-folder {tmp_path}/dumps": (0, "This command starts")}, models)
    assert not (tmp_path / "dumps").exists()


@pytest.mark.skipif(gpu_driver.lists_gpu(), reason="needs a host without GPUs")
def test_a_dry_run_that_cannot_tell_says_so_and_succeeds(models: Path) -> None:
    cases = {
        " serve {model} --device cuda": (
            0,
            "cannot tell whether this command would start, because this host has no GPU",
        ),
        " serve {model} --spare-gpus 1": (0, "because this host has no GPU"),
        " serve {model} --stock": (0, "cannot tell"),
        " serve {model} --worker-groups 0 --listen {closed}": (0, "the rest is decided on other hosts"),
        ".launch_worker_group --join {closed}": (0, "no frontend has sent its own"),
        ".launch_router --router-mode relay --worker-urls http://{closed}": (0, "in relay mode"),
        " router --router-mode relay --admin-host 127.0.0.2 --admin-port 30000": (0, "in relay mode"),
        " router --router-mode relay --service-discovery --selector a=b": (0, "cannot tell"),
        ".drop_in -m sglang.launch_server --model-path {model} --encoder-only": (0, "SGLang's own server runs"),
        ".drop_in -m sglang.launch_server --model-path {model}": (0, "This command starts 1 worker group"),
    }
    check(cases, models)


@pytest.mark.slow
def test_the_dry_run_of_a_worker_group_takes_a_frontends_flags_and_does_not_join(models: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    with Server(models / "llama-f32", tmp_path / "log", *cluster.listen, "--next-epoch", "off", groups=1) as server:
        command = ["sglang_kevlar", "worker-group", "--join", *cluster.listen[1:]]
        (status, said), (refused, why) = dry_runs([command, [*command, "--dp-size", "2"]])
        assert status == 0 and "a worker group of 1 rank(s)" in said, said
        assert refused == EXIT_CONFIG and "a launch that joins is one worker group" in why, why
        assert len(server.status()["groups"]) == 1
