"""Large values between two hosts use stripes, and do without them behind a firewall."""

ROLES = """
import gc
import subprocess
import threading
import time

import numpy as np

import runtime
from runtime.transport.stripes.stripe import Stripe

VALUE = np.arange(1 << 20)
NEW_CONNECTIONS = "PREROUTING -i eth0 -p tcp --syn -j DROP"


class Server:
    @runtime.rpc
    def echo(self, value):
        return value

    @runtime.rpc
    def run_iptables(self, arguments):
        command = ["iptables", "--wait", "-t", "raw", *arguments.split()]
        return subprocess.check_output(command, text=True)


def count_stripes():
    return sum(thread.name == "runtime-stripe" for thread in threading.enumerate())


def count_bytes_of_stripes():
    return sum(each.sent_bytes for each in gc.get_objects() if type(each) is Stripe)


def echo_until(server, condition):
    while not condition():
        assert np.array_equal(server.call("echo", VALUE).result(), VALUE)
        time.sleep(0.05)


def check_firewall(server):
    def count_dropped():
        rule = server.call("run_iptables", "-vxnL PREROUTING").result().splitlines()[-1]
        return int(rule.split()[0])

    server.call("run_iptables", f"-A {NEW_CONNECTIONS}").result()
    echo_until(server, count_dropped)
    echo_until(server, lambda: not count_stripes())
    dropped = count_dropped()
    for _ in range(3):
        assert np.array_equal(server.call("echo", VALUE).result(), VALUE)
    assert count_dropped() == dropped, "the link has tried again"
    assert count_bytes_of_stripes() == 0
    server.call("run_iptables", f"-D {NEW_CONNECTIONS}").result()


def main():
    servers = runtime.RoleGroup("server")
    servers.wait_ready(100)
    check_firewall(servers[0])
    echo_until(servers[1], lambda: count_bytes_of_stripes() > 2 * VALUE.nbytes)
"""
JOB = """
[roles.caller]
entry = "roles:main"

[roles.server]
entry = "roles:Server"
total = 2
driver = false
"""


def test_stripes_are_used_unless_a_firewall_drops_them(hosts, write, tmp_path):
    write("roles.py", ROLES)
    write("job.toml", JOB)
    write("hosts", "host1 role=caller\nhost2 slots=2 role=server\n")
    launch = "-m runtime launch --log-dir logs -H hosts --job job.toml"
    try:
        done = hosts.python(
            "host1", *launch.split(), env={"HOME": str(tmp_path)}, cwd=tmp_path, timeout=200
        )
    finally:
        hosts.heal()  # This also removes the firewall.
    assert done.stdout == ""
    assert [line for line in done.stderr.splitlines() if not line.startswith("runtime: job ")] == []
    hosts.assert_empty()
