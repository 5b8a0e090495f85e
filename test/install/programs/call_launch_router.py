"""Calls launch_router, which needs SGLang."""

from sglang_kevlar.router import RouterArgs, launch_router

launch_router(RouterArgs())
