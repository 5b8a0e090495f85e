"""The commands, flags and defaults that the manual quotes agree with the commands' parsers."""

from __future__ import annotations

import importlib.util
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import flag_reference
from sglang_kevlar import __main__ as cli
from sglang_kevlar.config.support_matrix import fields_of, option
from sglang_kevlar.upstream.releases import SUPPORTED

ROOT = Path(__file__).resolve().parents[2]
# The upgrade notes also name flags and defaults of earlier versions.
MANUAL = [ROOT / "README.md", *(page for page in sorted((ROOT / "docs").rglob("*.md")) if page.stem != "changelog")]
FLAG = r"--[a-z][a-z0-9-]*[a-z0-9]"
#: Flags of other programs, such as Docker, that the manual names.
OTHER_PROGRAMS_FLAGS = {
    "--build-arg",
    "--init",
    "--ipc",
    "--no-healthcheck",
    "--pid",
    "--read-only",
    "--restart",
    "--shm-size",
    "--stop-timeout",
    "--user",
}
#: These pages list the flags of other routers and of RL frameworks.
OTHER_PROGRAMS_PAGES = {"docs/guides/migrate-from-sglang-router.md", "docs/guides/rl-rollouts.md"}


def flags_in(file: Path) -> set[str]:
    return set(re.findall(FLAG, file.read_text()))


def quoted(pattern: str) -> Iterator[tuple[str, re.Match[str]]]:
    """Each match in the manual, with its page. A pattern that matches nothing would check nothing, and so fails."""
    found = [(page, match) for page in MANUAL for match in re.finditer(pattern, page.read_text(), re.MULTILINE)]
    assert found, pattern
    return ((str(page.relative_to(ROOT)), match) for page, match in found)


def test_quoted_subcommands_exist() -> None:
    commands = {*cli._COMMANDS, "help"}
    unknown = [(page, m[0]) for page, m in quoted(r"(?:^|`)sglang-kevlar ([a-z][\w-]*)") if m[1] not in commands]
    actions = flag_reference.subcommands(flag_reference.parser_of(flag_reference.COMMANDS["ctl"].run))
    unknown += [(page, m[0]) for page, m in quoted(r"(?:`|sglang-kevlar )ctl ([a-z][\w-]*)") if m[1] not in actions]
    assert not unknown


def test_quoted_modules_and_scripts_exist() -> None:
    modules = quoted(r"python3? -m (sglang_kevlar(?:\.\w+)*)")
    missing = [(page, m[1]) for page, m in modules if importlib.util.find_spec(m[1]) is None]
    scripts = quoted(r"(?:python3? |^|(?<!\.)\./)((?:scripts|tools|benchmark|test)/[\w/.-]*\w)")
    missing += [(page, m[1]) for page, m in scripts if not (ROOT / m[1]).exists()]
    assert not missing


def test_quoted_flags_exist() -> None:
    """A flag must be in the generated reference or in our code, or be a name in the source of SGLang's arguments."""
    code = [*(ROOT / "python").rglob("*.py"), *(ROOT / "test/conformance").glob("*.py"), *(ROOT / "scripts").iterdir()]
    known = {flag for file in (flag_reference.PAGE, *code) if file.is_file() for flag in flags_in(file)}
    sglang = importlib.util.find_spec("sglang")
    assert sglang is not None and sglang.origin is not None
    runtime = Path(sglang.origin).parent / "srt"
    for file in (runtime / "server_args.py", *runtime.glob("arg_groups/**/*.py")):
        fields = re.findall(r"^    (\w+):", file.read_text(), re.MULTILINE)
        known |= flags_in(file) | {"--" + field.replace("_", "-") for field in fields}
    known |= {option(field) for release in SUPPORTED for field in fields_of(release)}
    known |= {flag.replace("--", "--no-", 1) for flag in known}
    known |= OTHER_PROGRAMS_FLAGS
    unknown = {
        m[1]: page for page, m in quoted(rf"`({FLAG})[` =]") if m[1] not in known and page not in OTHER_PROGRAMS_PAGES
    }
    assert not unknown, f"correct these, or add them to OTHER_PROGRAMS_FLAGS: {unknown}"


def test_a_number_in_parentheses_after_a_flag_is_its_default() -> None:
    defaults = defaultdict(set)
    row = rf"^\| `({FLAG})[^`]*` \| (\d+(?:\.\d+)?) \|"
    for flag, default in re.findall(row, flag_reference.PAGE.read_text(), re.MULTILINE):
        defaults[flag].add(float(default))
    del defaults["--timeout"]  # Each command has its own.
    wrong = [
        (page, m[0])
        for page, m in quoted(rf"`({FLAG})`(?:\]\([^)]*\))? \(([\d,.]+)(?: s| MiB)?(?: by default)?\)")
        if m[1] in defaults and float(m[2].replace(",", "")) not in defaults[m[1]]
    ]
    assert not wrong
