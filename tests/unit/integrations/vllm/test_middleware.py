"""`RequireToken` admits only the job's workers. `tox -e vllm` checks it in a real server."""

from types import SimpleNamespace

import pytest

from runtime.agent.supervision.starting import make_server_token
from runtime.errors import MisuseError, PeerLostError
from runtime.integrations.vllm import RequireToken
from runtime.integrations.vllm.engines import ServerControl
from runtime.integrations.vllm.receiver import _check_engine


async def send_request(path, kind="http"):
    """Return the scopes that reach the application, and the messages of the middleware itself."""
    scopes, messages = [], []

    async def application(scope, receive, send):
        scopes.append(scope)

    async def send(message):
        messages.append(message)

    scope = {"type": kind, "path": path, "raw_path": path.encode()}
    await RequireToken(application)(scope, None, send)
    return scopes, messages


@pytest.fixture(autouse=True)
def set_token(monkeypatch):
    monkeypatch.setenv("RUNTIME_SERVER_TOKEN", "secret")


@pytest.mark.parametrize(
    ("path", "route"), [("/secret/v1/models", "/v1/models"), ("/health", "/health")]
)
async def test_a_worker_and_the_health_check_reach_their_route(path, route):
    [scope], messages = await send_request(path)
    assert (scope["path"], scope["raw_path"], messages) == (route, route.encode(), [])


@pytest.mark.parametrize(
    "path", ["/collective_rpc", "/", "//sleep", "/secrets/sleep", "/health/../sleep", "/é/sleep"]
)
async def test_a_request_without_the_token_is_refused(path):
    scopes, (start, body) = await send_request(path)
    assert (scopes, start["status"]) == ([], 403)
    assert b"append /$RUNTIME_SERVER_TOKEN" in body["body"]


async def test_a_websocket_without_the_token_is_closed():
    assert await send_request("/v1/realtime", "websocket") == ([], [{"type": "websocket.close"}])


async def test_a_server_without_a_token_serves_nobody(monkeypatch):
    monkeypatch.setenv("RUNTIME_SERVER_TOKEN", "")
    with pytest.raises(MisuseError, match="needs the variable RUNTIME_SERVER_TOKEN"):
        await send_request("//sleep")


def test_the_hosts_of_a_job_share_a_token_that_other_jobs_lack():
    def make_token(secret_key):
        security = secret_key and (b"public", secret_key, frozenset())
        return make_server_token(SimpleNamespace(security=security))

    assert make_token(b"first") == make_token(b"first") != make_token(b"second")
    assert make_token(None) != make_token(None)


def test_an_error_about_a_mistyped_url_hides_the_token():
    with pytest.raises(MisuseError, match="is no engine") as without_scheme:
        _check_engine("127.0.0.1:1/secret")
    # http.client refuses the space before it connects, and quotes the path.
    with pytest.raises(PeerLostError, match="control characters") as with_space:
        ServerControl("http://127.0.0.1:1/secret ")._request("/pause")
    assert "secret" not in f"{without_scheme.value} {with_space.value}"
