"""The modules that processes of a server are started with (``python -m``). They are internal.

Each passes the `features` of its process to the main function in the base, which may not import them itself.
"""
