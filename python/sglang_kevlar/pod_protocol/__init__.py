"""What SGLang-Kevlar's router and its servers (pods) agree on, beyond SGLang's HTTP API.

The two are upgraded separately, so each side must accept what an earlier release of the other sends. This package
imports no other package of ours.
"""
