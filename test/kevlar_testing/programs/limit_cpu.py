"""Stops and continues processes until stdin closes. Arguments: the seconds stopped, the seconds running, and pids."""

import os
import select
import signal
import sys
import time


def main() -> None:
    stopped_s, running_s, pids = float(sys.argv[1]), float(sys.argv[2]), [*map(int, sys.argv[3:])]
    print("started", flush=True)
    while True:
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            time.sleep(stopped_s)
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
        if select.select([sys.stdin], [], [], running_s)[0]:
            return


if __name__ == "__main__":
    main()
