def test_passes():
    pass


def test_is_interrupted():
    raise KeyboardInterrupt
