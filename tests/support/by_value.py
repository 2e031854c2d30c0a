"""Run the text of a script, and send what it defines as if to another process."""

import io
import pickle
import textwrap
from types import SimpleNamespace
from unittest import mock

from cloudpickle import cloudpickle

from runtime.plan import by_value
from runtime.plan.code import type_statements
from runtime.wire import values


def run_script(text):
    """Return the globals of a script that no process can import."""
    namespace = {"__name__": "a_script"}
    exec(compile(textwrap.dedent(text), "a_script.py", "exec", dont_inherit=True), namespace)
    return SimpleNamespace(**namespace)


def dump(value):
    stream = io.BytesIO()
    by_value.Pickler(stream).dump(value)
    return stream.getvalue()


def load(data):
    # Otherwise the first arrival of code would change how this whole process pickles.
    with mock.patch.object(values, "PICKLER", by_value.Pickler):
        return pickle.loads(data)


def send(value):
    """Return what a process makes of `value` that has seen none of its classes and aliases."""
    data = dump(value)
    cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.clear()
    type_statements._objects_by_token.clear()
    return load(data)
