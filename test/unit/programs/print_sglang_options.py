"""Prints the type and the choices of each of SGLang's options as JSON."""

import argparse
import json

from sglang.srt.server_args import ServerArgs

parser = argparse.ArgumentParser()
ServerArgs.add_cli_args(parser)
options = {
    option: [getattr(action.type, "__name__", ""), action.choices and [*action.choices]]
    for option, action in parser._option_string_actions.items()
}
print(json.dumps(options))
