"""Imports SGLang's server module without running it as a command."""

import sglang.launch_server  # noqa: F401
