"""``sglang-kevlar verify --worker-urls``: tests the router's resume against running workers, without harming them.

    client (`run`) -> a router of our own (`router_process`) -> one `proxy` for each worker -> the workers

The proxies cut the streams, so no worker has to fail. `cases`, `output`, `cut_point`, `allowlist`, `verdict` and
`report` make the decisions, and do no I/O.
"""
