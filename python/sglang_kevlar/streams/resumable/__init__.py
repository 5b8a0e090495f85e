"""Resumable streams: a request with an ``Idempotency-Key`` keeps running when its client disconnects.

Start with `middleware`, which handles such requests. `run` runs an endpoint independently of any connection, `registry`
finds that run again, `stream_id` keeps other clients out, and `sse` gives each event the id from which a client
resumes. `progress` and `messages` record outputs for peer frontends (`streams.peers`). `retention` decides how long a
stream is retained, and in how much memory.
"""
