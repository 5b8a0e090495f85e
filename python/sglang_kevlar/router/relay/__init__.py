"""Relay mode: the worker parses the request and writes the response, and the router forwards their bytes.

Nothing here imports SGLang. `middleware` takes a request, and `service` enters it into the journal as a
`request.RelayedRequest`, so that routing, admission, drains and poison detection are the core's. Each `attempt` runs on
one worker, and writes to the `client_response`. After a crash, `resume` continues a stream that has begun.
"""
