"""The processes of this host: how they start, exit, report to their parent, and share a run directory.

Start with `process`. The launcher, supervisors and gateway use this package. It imports neither SGLang nor torch, so
that those processes stay small.
"""
