"""Runs each frontend language program on an Engine through a kill. Argument: the model."""

import sys
import zlib

import sglang_kevlar

# isort: split
from kevlar_testing.clients.kills import Watched, assert_same_output_after_kill
from kevlar_testing.clients.language_programs import PROGRAMS, sgl


def main():
    engine = sglang_kevlar.Engine(
        model_path=sys.argv[1],
        worker_groups=2,
        random_seed=7,
        dtype="float32",
        restart_backoff=0.1,
        restart_backoff_max=0.5,
    )
    try:
        assert "text" in engine.generate("def main():", {"temperature": 0, "max_new_tokens": 8})
        sgl.set_default_backend(engine)
        for name, program in PROGRAMS.items():
            watched = Watched(engine.tokenizer_manager.kevlar_status)
            assert_same_output_after_kill(watched, program, zlib.crc32(name.encode()))
            print(name, flush=True)
        sgl.flush_cache()
        try:
            engine.generate("def main():", {"temperature": 0, "max_new_tokens": 8})
            raise AssertionError("the loop is another thread's")
        except RuntimeError as error:
            print("refused:", error)
    finally:
        engine.shutdown()
    print("end")


if __name__ == "__main__":
    main()
