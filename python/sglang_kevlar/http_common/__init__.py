"""The HTTP plumbing of both a server's frontend and a router: connections, keys, limits, errors and shutdown.

Every module imports without SGLang, and none imports `server`. An ``install`` function adds a module's part to SGLang's
application; the router without SGLang stacks the same parts itself (`router.relay.standalone.app`).
"""
