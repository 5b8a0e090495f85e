"""Each argument is a command's flags. Prints what a dry run says about each, as one line of JSON."""

import json
import sys

from sglang_kevlar.features.dry_run import outlook

for flags in sys.argv[1:]:
    print(json.dumps(outlook(flags.split())), flush=True)
