"""Runs SGLang's weight cache daemon on the CPU. Arguments: the socket's path, then SGLang's flags."""

import sys

from kevlar_testing.e2e import daemon_on_cpu

if __name__ == "__main__":
    daemon_on_cpu.main(sys.argv[1], sys.argv[2:])
