"""The failover core: journal, admission, routing, membership, failure detection, drain and retry.

It imports neither SGLang nor torch, and opens no socket. Messages are opaque here: `server.failover` adapts the core to
SGLang's, and features join through `interfaces.RequestHooks` and `group_source.GroupSource`.

Read `journal` first, then the main loop in `failover`, then `dispatcher`. The tokenizer manager submits requests, and
keeps the text that each client has; the journal has its tokens. `runtime.monitor` feeds `membership` with the exits and
heartbeats of local processes. A *migration* is called a *redirect* in metrics, JSON fields and the counters behind
them.
"""
