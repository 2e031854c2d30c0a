"""What the tests of pipelines share."""

import pytest

from runtime import LocalEnvironment
from runtime.dataflow import dispatcher, queues
from runtime.wire import values


@pytest.fixture(autouse=True, scope="module")
def _quick_and_without_traces():
    """Let threads notice at once that a pipeline has ended, and put back the pickler."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(queues, "_ABORT_CHECK_INTERVAL_S", 0.01)
        patch.setattr(dispatcher, "_REPORT_POLL_INTERVAL_S", 0.01)
        patch.setattr(values, "PICKLER", values.PICKLER)
        yield


@pytest.fixture
def env():
    """Return an environment whose pipeline ends with the test, even if that fails."""
    made = LocalEnvironment("test")
    yield made
    if made._dispatcher is not None:
        made._dispatcher.cleanup()
