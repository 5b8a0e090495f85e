"""Prints the report on SGLang's recommended commands as if SGLang and torch were not installed."""

import runpy
import sys

sys.modules.update(sglang=None, torch=None)
runpy.run_module("sglang_kevlar.recommended", run_name="__main__", alter_sys=True)
