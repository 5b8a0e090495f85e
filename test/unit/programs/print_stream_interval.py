"""Does a rank's imports, without those that its arguments need, and prints SGLang's forced stream interval."""

# The order of imports and calls matters here.
# ruff: noqa: E402

from types import SimpleNamespace

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.runtime import bootstrap
from sglang_kevlar.upstream import saved_args

saved_args.load = lambda path: None
bootstrap.import_upstream(SimpleNamespace(server_args_file="", model_files="", kevlar=KevlarArgs()))
from sglang.srt.managers.scheduler_components import output_streamer

print(output_streamer.DEFAULT_FORCE_STREAM_INTERVAL)
