"""A library that raftify does not know: decorators, ids, logs, metrics and traces."""

import functools
import os
import random
import secrets
import time
import uuid
from collections import deque
from types import SimpleNamespace

EVENTS = deque(maxlen=1)
METRICS = SimpleNamespace(count=0, last_time=0.0)


def start_span():
    return SimpleNamespace(id=random.getrandbits(64))


def traced(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        wrapper.last_span = start_span()
        return function(*args, **kwargs)

    return wrapper


def sampled(function):
    def wrapper(*args, **kwargs):
        METRICS.count += random.random() < 0.5
        return function(*args, **kwargs)

    return wrapper


def reported(function, report):
    def wrapper(*args, **kwargs):
        report()
        return function(*args, **kwargs)

    return wrapper


class Retried:
    def __init__(self, function):
        functools.update_wrapper(self, function)

    def __call__(self, *args, **kwargs):
        return self.__wrapped__(*args, **kwargs)


def call(function):
    return function()


def hash_password(password):
    prefix = "".join(secrets.choice("abc") for _ in range(8))
    return f"{prefix}${len(password)}"


def salt():
    return os.urandom(8)


def roll():
    return random.randint(1, 6)


def jitter(seconds):
    return seconds * random.random()


def new_id():
    return uuid.uuid4()


class Logger:
    def __init__(self, *processors):
        self.processors = processors

    def info(self, *args, **kwargs):
        for processor in self.processors:
            processor(args, kwargs)


def log_lazily(function):
    EVENTS.append(function())


def note_time():
    METRICS.last_time = time.time()


def capture(_text):
    note_time()
    return new_id().hex


def enqueue(text):
    event_id = new_id().hex
    EVENTS.append((event_id, text))
    return event_id


def count():
    if random.random() < 0.5:
        METRICS.count += 1
    return METRICS.count
