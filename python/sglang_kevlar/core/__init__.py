"""The failover core: journal, admission, routing, membership, failure detection, drain and retry.

It imports neither SGLang nor torch, and opens no socket. Messages are opaque here: `server.failover` adapts the core to
SGLang's, and features join through `interfaces.RequestHooks` and `group_source.GroupSource`.

Read `journal` first, then the main loop in `failover`, then `dispatcher`.
"""
