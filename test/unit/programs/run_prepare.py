"""Runs launcher.prepare with the given flags."""

import sys

from sglang_kevlar.features.preparation import plugins
from sglang_kevlar.runtime.launcher import prepare

sys.exit(prepare.main(sys.argv[1:], plugins))
