"""The interface of ports and background tasks that run beside the main HTTP server."""

from typing import Protocol


class Service(Protocol):
    """Runs as long as the HTTP server does."""

    def start(self) -> None: ...

    async def close(self) -> None: ...
