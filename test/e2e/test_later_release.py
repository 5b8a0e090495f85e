"""An untested SGLang release is served, without the optional features whose seams have changed."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
from pathlib import Path

import pytest

import check_upstream
from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.releases import tested_version

pytestmark = pytest.mark.gate

RENAMED = "_apply_prefill_grammar"
NEW_STATE = "tokens_in_a_new_window"


@pytest.fixture(scope="module")
def later(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the installed SGLang, with one method renamed and one more attribute in ``Req``."""
    root = tmp_path_factory.mktemp("later")
    installed = Path(importlib.util.find_spec("sglang").origin).parent
    shutil.copytree(installed, root / "sglang", copy_function=os.symlink)
    for file in (root / "sglang/srt").rglob("*.py"):
        text = file.read_text()
        changed = text.replace(RENAMED, "_advance_grammar_after_prefill")
        changed = re.sub(
            r"(?ms)(^class Req\b.*?)^( +)(self\.rid = rid\n)", rf"\1\2\3\2self.{NEW_STATE} = 0\n", changed, count=1
        )
        if changed != text:
            file.unlink()  # a link to the installed file
            file.write_text(changed)
    return root


def test_check_upstream_names_both_changes(later: Path) -> None:
    report = check_upstream.compare(later, tested_version(), None)
    renamed, added = (line for section in report.sections for line in section.lines)
    assert not report.holds
    assert RENAMED in renamed and renamed.endswith("does not exist (optional: sampling-guard)")
    assert added == f"{NEW_STATE}: new among the attributes"


@pytest.mark.timeout(600)
def test_the_server_reports_disabled_features_and_survives_a_kill(later: Path, models: Path, tmp_path: Path) -> None:
    path = os.pathsep.join(filter(None, [str(later), os.environ.get("PYTHONPATH")]))
    with Server(models / "llama-f32", tmp_path / "log", env={"PYTHONPATH": path}) as server:
        case = native("a later release", sampling={"max_new_tokens": 200})
        expected = case.run(server.url)
        (resumed,) = through_a_kill(server, [case])
    assert resumed.redirects == 1 and resumed.token_ids == expected.token_ids
    assert NEW_STATE in resumed.approximate
    log = server.log.read_text().splitlines()
    (off,) = (line for line in log if contract.OPTIONAL["sampling-guard"] in line)
    assert RENAMED in off
    assert any("marked approximate" in line and NEW_STATE in line for line in log)
