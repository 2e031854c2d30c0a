"""Which requests may read the dashboard."""

from __future__ import annotations

import pytest

from runtime.dashboard.access import authorize_path, choose_token, is_loopback_host
from runtime.errors import ConfigError

TOKEN = "0123456789abcdef"


def test_each_start_has_a_new_token_unless_the_user_fixes_one() -> None:
    first = choose_token({})
    assert len(first) >= 32
    assert first != choose_token({"RUNTIME_DASHBOARD_TOKEN": ""})
    assert choose_token({"RUNTIME_DASHBOARD_TOKEN": first}) == first


@pytest.mark.parametrize("token", ["short", f"{TOKEN}/x", f"{TOKEN}\n", f"{TOKEN}é"])
def test_an_unfit_token_is_refused_and_not_printed(token: str) -> None:
    with pytest.raises(ConfigError, match="RUNTIME_DASHBOARD_TOKEN: expected 16 to") as refusal:
        choose_token({"RUNTIME_DASHBOARD_TOKEN": token})
    assert token not in str(refusal.value)


@pytest.mark.parametrize(
    ("path", "header", "expected"),
    [
        (f"/{TOKEN}/log.json", "", "/log.json"),
        (f"/{TOKEN}/", "", "/"),
        (f"/{TOKEN}", "", ""),
        ("/metrics", f"Bearer {TOKEN}", "/metrics"),
        (f"/{TOKEN}/metrics", f"bearer {TOKEN}", "/metrics"),
        ("/", "", None),
        ("/metrics", "Bearer ", None),
        ("/metrics", f"Basic {TOKEN}", None),
        (f"/{TOKEN[:-1]}/", "", None),
        (f"/{TOKEN}0/", "", None),
        (f"/x/{TOKEN}/", "", None),
        ("/é\udcff/", "Bearer é", None),
    ],
)
def test_the_token_is_in_the_path_or_the_header(path: str, header: str, expected: str) -> None:
    assert authorize_path(path, header, TOKEN) == expected


def test_only_this_machines_names_are_accepted_with_any_port() -> None:
    accepted = ["127.0.0.1:8000", "localhost:9", "LOCALHOST", "[::1]:8000"]
    refused = ["", "site.test", "localhost.site.test", "127.0.0.1.site.test:80", "localhost:1@x"]
    assert list(filter(is_loopback_host, accepted + refused)) == accepted
