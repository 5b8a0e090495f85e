"""What a supervisor tells the daemons and ranks that it starts."""

from __future__ import annotations

import msgspec

#: With this option and the daemons' rendezvous address, a rank's command starts that rank's daemon.
DAEMON_OPTION = "--weight-daemon"


class DaemonRecord(msgspec.Struct, frozen=True):
    """The content of `Paths.daemon_record`. Without that file, ranks load the weights themselves."""

    #: By rank: the id of the weights that its daemon holds. Empty while daemons load or exit, and ranks then wait.
    weights_ids: dict[int, str] = {}
