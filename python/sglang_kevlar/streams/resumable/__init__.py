"""Kept requests: those with an ``Idempotency-Key``, which go on when their client loses its connection.

Start reading in `middleware`, which answers such requests. `run` runs an endpoint apart from any connection, `registry`
finds its run again, and `events` gives ids to the events, by which a client says where to go on. `progress` and
`messages` record outputs for other frontends (`streams.peers`). How long a request is kept, and in how much memory, is
decided in `streams.resumable.retention`.
"""
