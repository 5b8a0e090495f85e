"""The parts of SGLang that run in a trainer's own processes."""


def prepare_for_verl() -> None:
    """verl works with this release line as it is."""
