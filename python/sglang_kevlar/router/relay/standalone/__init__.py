"""The router as one process without SGLang and torch. It relays every request.

`flags` reads its settings, `router` builds the failover core with external workers, `app` is its HTTP application, and
`main` serves that on `ports`. All of them use the same code as a router with SGLang, except for SGLang's key check
(`keys`) and its table of routes (`sglang_routes`). `idempotency` tells clients that streams are not resumable.
"""
