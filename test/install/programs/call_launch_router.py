"""Runs a router in a spawned process, as RL frameworks do. SIGTERM stops it."""

import multiprocessing
import signal

from sglang_kevlar.router import RouterArgs, launch_router

if __name__ == "__main__":
    args = RouterArgs(port=0, log_dir="logs", admin_key_optional=True)
    router = multiprocessing.get_context("spawn").Process(target=launch_router, args=(args,), daemon=True)
    signal.signal(signal.SIGTERM, lambda *_: router.terminate())
    router.start()
    router.join()
    raise SystemExit(router.exitcode)
