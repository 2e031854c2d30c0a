"""Control groups, by which all processes of a test host are listed, frozen, limited or killed."""

import contextlib
from pathlib import Path

from tests.support.testbed.waiting import wait_for


class ControlGroup:
    """A group of cgroup v2, and its twin of v1 on machines whose memory controller is there."""

    def __init__(self, name: str) -> None:
        unified = _find_mount("cgroup2")
        if unified is None:
            raise RuntimeError("the test hosts need cgroup v2, which is not mounted")
        self._folder = unified / name
        self._v1_folder = None
        self.folders = [self._folder]
        memory_v1 = _find_mount("cgroup", controller="memory")
        if memory_v1 is not None:
            self._v1_folder = memory_v1 / name
            self.folders.append(self._v1_folder)

    def exists(self) -> bool:
        return self._folder.exists()

    def create(self) -> None:
        for folder in self.folders:
            folder.mkdir(exist_ok=True)

    def list_pids(self) -> list[int]:
        try:
            return [int(word) for word in (self._folder / "cgroup.procs").read_text().split()]
        except OSError:
            return []  # the group has been removed

    def set_frozen(self, frozen: bool) -> None:
        (self._folder / "cgroup.freeze").write_text(str(int(frozen)))
        self._wait_for_event(f"frozen {int(frozen)}")

    def limit_memory(self, size: str) -> None:
        """Allow all processes together `size` of memory, such as "512M" or "max"."""
        if self._v1_folder is not None:
            limit = "-1" if size == "max" else size
            (self._v1_folder / "memory.limit_in_bytes").write_text(limit)
            return
        limit_file = self._folder / "memory.max"
        if not limit_file.exists():
            (self._folder.parent / "cgroup.subtree_control").write_text("+memory")
        limit_file.write_text(size)

    def destroy(self) -> None:
        """Kill all processes at once, frozen or not, and remove the group."""
        if self.exists():
            (self._folder / "cgroup.kill").write_text("1")
            self._wait_for_event("populated 0")
        wait_for(self._try_to_remove, f"the removal of {self._folder}")

    def _try_to_remove(self) -> bool:
        for folder in self.folders:
            # The kernel refuses for a moment after the last process has ended.
            with contextlib.suppress(OSError):
                folder.rmdir()
        return not any(folder.exists() for folder in self.folders)

    def _wait_for_event(self, event: str) -> None:
        events = self._folder / "cgroup.events"
        wait_for(lambda: event in events.read_text(), f"{event!r} in {events}")


def _find_mount(kind: str, controller: str | None = None) -> Path | None:
    for line in Path("/proc/mounts").read_text().splitlines():
        _, folder, mounted_kind, options, *_ = line.split()
        if mounted_kind == kind and (controller is None or controller in options.split(",")):
            return Path(folder)
    return None
