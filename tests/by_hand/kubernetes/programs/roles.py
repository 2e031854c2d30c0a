"""The roles of job.toml, which say where they run."""

import socket

import runtime


class Reward:
    @runtime.rpc
    def get_host(self) -> str:
        return socket.gethostname()


if __name__ == "__main__":
    reward_hosts = runtime.RoleGroup("reward").call("get_host").result()
    print("a trainer on", socket.gethostname(), "has rewards on", *sorted(reward_hosts))
