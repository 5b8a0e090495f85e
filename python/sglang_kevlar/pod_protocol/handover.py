"""A planned end of a server with siblings, behind SGLang-Kevlar's router.

Its SIGTERM, its pod's deletion, its removal and a drain all start the same handover:

1. The router calls `PATH`. The server responds once the holder of its KV has all of it.
2. The router migrates the requests for which another worker has capacity (`core.drain`). The others stay. A stream
   with a record also runs on until its target has accepted it (`core.planned_moves`).
3. The response stays open until the router closes it. Meanwhile the server does not exit, and accepts the router's
   requests, so that a stream without a record can return if the other workers refuse it.

The call needs what a client needs, and grants no more: any request that a client keeps open delays the exit too.
"""

#: A GET request. Only status 200 says that a server which shuts down would take a stream back.
PATH = "/kevlar/handover"
#: How long a server waits for its holder. Kubernetes gives a pod 30 s by default, which must do for the migration too.
SEND_TIMEOUT_S = 5.0
