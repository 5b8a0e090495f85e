"""A pytest plugin for the quick tier: importing SGLang or torch, which takes many seconds, becomes an error."""

import sys

for name in ("sglang", "torch"):
    sys.modules[name] = None
