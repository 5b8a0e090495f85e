"""The server of `warm.fork_server`. Standard output is its listener, standard error a pipe that the test holds open."""

import os
import signal
import sys


def main() -> None:
    listener, alive = os.dup(1), os.dup(2)
    output = os.open(f"/proc/{sys.argv[1]}/fd/2", os.O_WRONLY | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    # A scheduler that fails sends SIGQUIT to its parent. A rank does so when its engine's shutdown kills its peer
    # first.
    signal.signal(signal.SIGQUIT, signal.SIG_IGN)
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGQUIT, signal.SIG_DFL))
    from sglang_cpu import torchvision_shim
    from sglang_kevlar.upstream import patches

    patches.install()
    torchvision_shim.install()
    from multiprocessing import forkserver

    forkserver.main(listener, alive, ["sglang.srt.managers.scheduler"])


if __name__ == "__main__":
    main()
