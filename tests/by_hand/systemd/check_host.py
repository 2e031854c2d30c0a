"""Jobs of a user who is not root, on a host with systemd, logind, tmux and Yama.

`tox -e systemd` runs these tests. The file's name keeps any other run of pytest from doing so.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.by_hand.systemd.guest import Guest

# Without a preload, only the job with a loader waits for the import of torch.
LAUNCH = "peer-runtime launch --preload none --log-dir logs"
STATUS = "peer-runtime status logs/latest || true"
HAS_ENDED = "test -e logs/latest/outcome.json"

pytestmark = pytest.mark.timeout(2400)


@pytest.fixture(scope="module")
def guest() -> Iterator[Guest]:
    guest = Guest(Path(os.environ["GUEST_FOLDER"]))
    try:
        guest.boot()
        yield guest
    finally:
        guest.kill()


def start_in_tmux(guest: Guest, folder: str, line: str) -> None:
    """Type a command line into a new pane."""
    guest.run(f"mkdir {folder} && cd {folder} && tmux new -d -s {folder}")
    guest.run(f'tmux send-keys -t {folder} "{line}" Enter')


def test_workers_save_when_the_host_shuts_down(guest: Guest) -> None:
    def enter(folder: str) -> str:
        return f"mkdir {folder}; cd {folder}"

    line = f"{enter('ssh')}; {LAUNCH} ../train.py --loader >out 2>&1; true"
    session = guest.start(line, terminal=True)
    start_in_tmux(guest, "tmux", f"{LAUNCH} ../train.py >out 2>&1")
    guest.run(f"{enter('nohup')}; nohup {LAUNCH} ../train.py >out 2>&1 &")
    guest.run(f"{enter('detached')}; {LAUNCH} --detach ../train.py >out 2>&1")
    guest.run(f"{enter('remote')}; {LAUNCH} --detach --hosts node1:1 ../train.py >out 2>&1")
    guest.run(f"{enter('link')}; nohup {LAUNCH} --hosts node2:1 ../train.py >out 2>&1 &")
    folders = ["detached", "link", "nohup", "remote", "ssh", "tmux"]
    for folder in folders:
        guest.wait_for(f"test -e {folder}/training")

    guest.reboot()
    session.communicate()
    print(guest.run("tail -n 20 */out"))
    assert guest.run("ls */saved").split() == [f"{folder}/saved" for folder in folders]


@pytest.mark.parametrize("option", ["", "--detach"])
def test_a_stop_after_a_kill_for_memory_in_tmux_says_so(guest: Guest, option: str) -> None:
    folder = f"leak{option}"
    start_in_tmux(guest, folder, f"{LAUNCH} --max-restarts 3 {option} ../train.py")
    guest.wait_for(f"test -e {folder}/training")
    guest.run(f"touch {folder}/leak")
    guest.wait_for(f"(cd {folder}; {HAS_ENDED})")
    status = " ".join(guest.run(f"cd {folder}; {STATUS}").split())
    print(status)
    assert "out of memory" in status
    assert "OOMPolicy=continue" in status


def test_the_remedy_for_tmux_lets_the_worker_restart(guest: Guest) -> None:
    remedy = "systemd-run --user --scope -p OOMPolicy=continue"
    start_in_tmux(guest, "remedy", f"{remedy} {LAUNCH} --max-restarts 3 ../train.py >out 2>&1")
    guest.wait_for("test -e remedy/training")
    guest.run("touch remedy/leak")
    guest.wait_for("grep -q 'out of memory.*restarting' remedy/out")
    guest.run("rm remedy/training")
    guest.wait_for("test -e remedy/training")
    guest.run("peer-runtime stop --force train")


def test_stack_shows_a_forked_child_and_explains_a_spawned_one(guest: Guest) -> None:
    guest.run(f"mkdir hang; cd hang; {LAUNCH} --detach ../hang.py")
    guest.wait_for("test -e hang/fork -a -e hang/spawn")
    for _ in range(4):  # On an emulated processor, py-spy may not finish in time.
        stacks = guest.run("peer-runtime stack hang")
        if "in time" not in stacks:
            break
    print(stacks)
    guest.run("peer-runtime stop --force hang")
    assert "in read_sample" in stacks
    assert "ptrace_scope" in stacks


def test_the_remedy_for_a_logout_keeps_the_job(guest: Guest) -> None:
    setting = "/etc/systemd/logind.conf.d/kill.conf"
    guest.run(f"printf '[Login]\\nKillUserProcesses=yes\\n' >{setting}", user="root")
    guest.run("systemctl restart systemd-logind && loginctl enable-linger ml", user="root")
    remedy = "systemd-run --user --scope"
    guest.run(f"mkdir logout; cd logout; {remedy} {LAUNCH} --detach ../train.py")
    # Each command is a login and a logout.
    for _ in range(2):
        guest.run("sleep 5; rm -f logout/training")
        guest.wait_for(f"test -e logout/training || (cd logout; {HAS_ENDED})")
    guest.run(f"cd logout; ! {HAS_ENDED}")
    guest.run("peer-runtime stop --force train")
