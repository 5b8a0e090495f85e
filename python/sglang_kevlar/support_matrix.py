"""``python -m sglang_kevlar.support_matrix``: prints the support tables of SGLang's flags (`config.support_table`)."""

import sys

from sglang_kevlar.config.support_matrix import main

if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
