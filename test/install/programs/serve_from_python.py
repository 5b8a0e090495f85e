"""A user's program that calls launch_server. Arguments: the model and the port."""

import sys

from sglang_kevlar.launch_server import launch_server

# isort: split
from sglang.srt.server_args import ServerArgs

if __name__ == "__main__":
    arguments = ServerArgs(model_path=sys.argv[1], port=int(sys.argv[2]), dtype="float32")
    launch_server(arguments, worker_groups=1, launch_callback=lambda: print("called back", flush=True))
    print("ended", flush=True)
