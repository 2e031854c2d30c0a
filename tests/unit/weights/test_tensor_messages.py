"""Check that the ends of a `TensorGroup` can compare their terms after these have travelled."""

import msgspec
import pytest

from runtime.weights.control.messages import Participant
from runtime.weights.tensor_messages import RequestTensor, TransferTerms


@pytest.mark.parametrize("shape", [(), (0,), (8, 1000)])
def test_terms_arrive_equal(shape):
    terms = TransferTerms("send", ("student", "teacher"), shape, "float32")
    receiver = Participant("student-0.0", "address", "host")
    request = RequestTensor("token", "logits", receiver, terms)
    arrived = msgspec.msgpack.decode(msgspec.msgpack.encode(request), type=RequestTensor)
    assert arrived.terms == terms
