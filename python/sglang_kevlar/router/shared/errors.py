"""The error with which both router modes give up on a response."""


class CannotResumeError(Exception):
    """The response cannot be resumed correctly. The message is a clause that says why; it never quotes content."""
