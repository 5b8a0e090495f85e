"""``install-engine`` names a pin that the package index lacks, from the log of the real pip."""

from __future__ import annotations

import pytest

from sglang_kevlar.install_engine.pip_install import PipError, pip_install

pytestmark = pytest.mark.gate


@pytest.mark.parametrize("is_constrained", [False, True])
def test_a_pin_that_the_index_lacks_is_named(tmp_path, is_constrained):
    (tmp_path / "pins.txt").write_text("sgl-deep-ep==0.1.3.post2\n")
    wanted = ["sgl-deep-ep", "-c", str(tmp_path / "pins.txt")] if is_constrained else ["sgl-deep-ep==0.1.3.post2"]
    with pytest.raises(PipError, match=r"the package index has no sgl-deep-ep==0\.1\.3\.post2 for"):
        pip_install("SGLang", ["--dry-run", "--no-index", *wanted])
