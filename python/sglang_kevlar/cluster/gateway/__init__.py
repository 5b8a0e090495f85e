"""The gateway: the process through which frontends on other hosts reach the worker group of this one.

Start with `main`; `shared_group` divides the group among its frontends, and `local_group` speaks with the group. The
gateway uses `group_watch`, as a frontend does, and `cluster`. The launcher starts it.
"""
