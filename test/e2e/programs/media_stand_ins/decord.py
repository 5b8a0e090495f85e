"""Stands in for decord: a video is a NumPy file of frames."""

import numpy


def cpu(device): ...


class Frames(numpy.ndarray):
    def asnumpy(self):
        return numpy.asarray(self)


class VideoReader:
    def __init__(self, path, ctx):
        self.frames = numpy.load(path).view(Frames)

    def __len__(self):
        return len(self.frames)

    def __getitem__(self, index):
        return self.frames[index]

    get_batch = __getitem__

    def get_avg_fps(self):
        return 4.0
