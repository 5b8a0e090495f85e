"""Requests that go to a plain SGLang server as they are, because the frontend cannot read them, or has no such route.

`ways` decides which these are, by what `side` knows of the servers. `middleware` acts on it, and `relay` sends them.
The frontend cannot resume such a response in another server, because it does not understand what the client has of it.
"""
