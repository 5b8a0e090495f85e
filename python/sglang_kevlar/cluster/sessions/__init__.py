"""The state machines of sessions between hosts. They do no I/O, so the simulation drives them too."""
