"""The gateway: the process through which frontends on other hosts reach the worker group on this host.

Start with `main`. `shared_group` shares the group among its frontends, and `local_group` talks to the group. Like a
frontend, the gateway uses `runtime.monitor`. The launcher starts it.
"""
