"""A table never gives its columns as items."""

import sys
from types import SimpleNamespace

import pytest

from runtime.dataflow.items import iterate_rows
from runtime.errors import MisuseError


def test_a_table_of_polars_is_refused_although_it_lacks_the_interchange_protocol(monkeypatch):
    # The tests do not install polars. Its class matters here, and none of its behaviour.
    table_class = type("DataFrame", (), {})
    monkeypatch.setitem(sys.modules, "polars", SimpleNamespace(DataFrame=table_class))
    with pytest.raises(MisuseError, match="a DataFrame yields its columns"):
        iterate_rows(table_class())
