"""Type the commands of the runtime on a test host."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from tests.support.hosts import Hosts


class Away:
    """`python -m ...` on host1, in a job's folder."""

    def __init__(self, hosts: Hosts, cwd: Path) -> None:
        self._hosts, self._cwd = hosts, cwd

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        env = {"HOME": str(self._cwd)}
        more: dict[str, Any] = {"env": env, "cwd": self._cwd, "check": False, "timeout": 120}
        return self._hosts.python("host1", "-m", *words, **more)

    def detach(self, program: str, *options: str) -> None:
        (self._cwd / "t.py").write_text(program)
        launched = self.run("runtime.launch", "--detach", *options, "t.py")
        assert launched.returncode == 0, launched.stderr

    def status(self) -> Any:
        return json.loads(self.run("runtime", "status", "--json").stdout)
