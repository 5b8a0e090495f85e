"""Resumes a relayed stream on another worker, from what its client has received. Nothing here imports SGLang.

`stream` has the interface, and `routes` chooses the implementation for a request. While nothing fails, a stream only
records its events in a `transcript`. They are parsed after a failure.
"""
