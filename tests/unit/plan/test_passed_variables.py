"""Only an engine's own address stays on the host of the program that has exported it."""

import socket

from runtime.plan.passed_variables import keep_addresses_on_host, select_for_host


def test_the_heads_address_reaches_all_hosts_under_any_other_name():
    for_all = dict.fromkeys(["HEAD_HOST_IP", "HOST_IP", "NODE_IP"], socket.gethostname())
    for_head = dict.fromkeys(["VLLM_HOST_IP", "SGLANG_HOST_IP"], socket.gethostname())
    exported = for_all | for_head
    changes = keep_addresses_on_host(exported, "head")
    assert select_for_host(changes, "head") == exported
    assert select_for_host(changes, "other") == for_all


def test_an_engines_address_reaches_all_hosts_unless_it_is_this_hosts_own():
    exported = {"VLLM_HOST_IP": "0.0.0.0", "SGLANG_HOST_IP": "0.0.0.0"}
    assert select_for_host(keep_addresses_on_host(exported, "head"), "other") == exported
