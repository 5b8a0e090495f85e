"""An origin of `warm`, in a new interpreter."""

import sys
from pathlib import Path

if __name__ == "__main__":
    # A test may have replaced PYTHONPATH.
    sys.path[0] = str(Path(__file__).parents[2])
    from kevlar_testing import warm

    warm.main()
