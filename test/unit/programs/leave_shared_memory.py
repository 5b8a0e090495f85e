"""Creates shared memory and is killed, as a rank is at a shutdown. Its resource tracker outlives it."""

import os
import signal
import sys
from multiprocessing import shared_memory

from sglang_kevlar.runtime.bootstrap import name_semaphores

name_semaphores(sys.argv[1])
print(shared_memory.SharedMemory(create=True, size=1).name, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
