"""What a fake fork server does in place of its imports. See fake_template.py."""

import gc
import os
import subprocess
import threading
import time


def disable_gc() -> None:
    gc.disable()


def assert_variable(name: str, value: str) -> None:
    assert os.environ[name] == value


def fail_to_import() -> None:
    raise ImportError("no module named torch")


def hang() -> None:
    time.sleep(1000)


def start_thread() -> None:
    threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()


def start_child() -> None:
    subprocess.Popen(["sleep", "1000"])
