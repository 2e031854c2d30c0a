"""See which features say that they are off, when a test has taken a private name away."""

import logging
from contextlib import contextmanager

from runtime.base import private_names


class _Collector(logging.Handler):
    def __init__(self):
        super().__init__(logging.WARNING)
        self.messages = []

    def emit(self, record):
        self.messages.append(record.getMessage())


@contextmanager
def collect_off_warnings(*modules):
    """Yield the list of the warnings of features, as if `modules` had not yet checked anything."""
    collector = _Collector()
    _forget_checks(modules)
    private_names.logger.addHandler(collector)
    try:
        yield collector.messages
    finally:
        private_names.logger.removeHandler(collector)
        _forget_checks(modules)


@contextmanager
def expect_off(text, *modules):
    """Assert that the block gives exactly one warning of a feature, and that it has `text`."""
    with collect_off_warnings(*modules) as warnings:
        yield
    assert len(warnings) == 1, warnings
    assert " is off, because " in warnings[0]
    assert text in warnings[0]


def _forget_checks(modules):
    for module in modules:
        for value in vars(module).values():
            if isinstance(value, private_names.Feature):
                value._has_warned = False
            elif hasattr(value, "cache_clear") and value.__module__ == module.__name__:
                value.cache_clear()
