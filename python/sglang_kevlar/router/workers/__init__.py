"""External workers: unmodified SGLang servers that act as worker groups, over their public HTTP API.

Both router modes use this package, so nothing here imports SGLang. Start with `source`, which monitors the workers, and
`worker_channel`, which tracks the requests on one of them. `pd_pairs` adds PD disaggregation.
"""
