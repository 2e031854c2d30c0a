"""What the dashboard's server logs when a request fails."""

import socket

import pytest

from runtime.dashboard.server import PageServer

TOKEN = "0123456789abcdef"


@pytest.mark.parametrize(("error", "is_logged"), [(KeyError, True), (BrokenPipeError, False)])
def test_a_fault_is_logged_but_not_a_client_that_has_gone(error, is_logged, caplog):
    def fetch_document(path, query):
        raise error

    with (
        PageServer(0, TOKEN, fetch_document) as server,
        socket.create_connection(server.server_address) as client,
    ):
        client.sendall(f"GET /{TOKEN}/log.json HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
        server.handle_request()
        assert client.recv(1) == b""

    assert ("has failed to answer a request" in caplog.text) == is_logged
