"""An nbdkit plugin that puts a volatile write cache in front of the disk image `file`.

Killing nbdkit is a power cut. The image then has every flushed write, and a random half of the
blocks that were written since. Requests must be aligned, which the `blocksize` filter ensures.
"""

import os
import random
import time

API_VERSION = 2
BLOCK_BYTES = 4096
# A flush takes time, so that power cuts often fall between a write and its flush.
FLUSH_SECONDS = 0.005

settings = {}
# The blocks that are newer than those in the image, by offset.
cache = {}


def config(key, value):
    settings[key] = value


def open(readonly):
    return os.open(settings["file"], os.O_RDWR)


def get_size(image):
    return os.fstat(image).st_size


def pread(image, buffer, offset, flags):
    for start in range(0, len(buffer), BLOCK_BYTES):
        block = cache.get(offset + start) or os.pread(image, BLOCK_BYTES, offset + start)
        buffer[start : start + BLOCK_BYTES] = block


def pwrite(image, buffer, offset, flags):
    for start in range(0, len(buffer), BLOCK_BYTES):
        cache[offset + start] = bytes(buffer[start : start + BLOCK_BYTES])
        if random.random() < 0.5:
            write_back(image, offset + start)


def flush(image, flags):
    time.sleep(FLUSH_SECONDS)
    for offset in list(cache):
        write_back(image, offset)


def write_back(image, offset):
    os.pwrite(image, cache.pop(offset), offset)
