"""Imports worker discovery and the worker table where importing SGLang or torch is an error."""

import importlib
import sys

for name in ("sglang", "torch"):
    sys.modules[name] = None

for name in ("kubernetes_api", "pod_types", "pod_watch", "registry"):
    importlib.import_module(f"sglang_kevlar.router.discovery.{name}")
importlib.import_module("sglang_kevlar.router.external.table")
