"""Creates a semaphore named after the given instance, then kills its resource tracker and itself."""

import multiprocessing
import os
import signal
import sys
from multiprocessing import resource_tracker

from sglang_kevlar.runtime.bootstrap import name_semaphores

name_semaphores(sys.argv[1])
multiprocessing.set_start_method("spawn")
lock = multiprocessing.Lock()
os.kill(resource_tracker._resource_tracker._pid, signal.SIGKILL)
os.kill(os.getpid(), signal.SIGKILL)
