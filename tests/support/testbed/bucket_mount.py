"""Mount a folder with the documented rules of a bucket's mount, until it is unmounted.

    /usr/bin/python3 bucket_mount.py KIND STORE MOUNT MEMORY_S

This needs Debian's python3-fusepy. Several mounts of one STORE stand for several hosts. A file that
is being written is known only to its own mount, which uploads it when it is closed. No kind has
hard links or modes.

    gcsfuse      remembers for MEMORY_S that a name is missing, or until its folder is listed,
                 as Linux's NFS client does too
    forgetful    does so even after mkdir has said that the name exists, as reported of virtiofs,
                 and lists only what it does not remember as missing
    mountpoint   remembers nothing, and cannot rename
"""

import errno
import os
import sys
import tempfile
import time

from fusepy import FUSE, FuseOSError, Operations

_STAT_FIELDS = ("st_mode", "st_size", "st_nlink", "st_uid", "st_gid", "st_mtime", "st_ctime")


class BucketMount(Operations):
    """The operations of FUSE. A path begins with a slash, and a handle is a descriptor."""

    def __init__(self, kind, store, drafts, memory_s):
        self._kind = kind
        self._store = store
        self._drafts = drafts
        self._memory_s = 0 if kind == "mountpoint" else memory_s
        self._draft_by_path = {}
        self._missing_until = {}

    def _locate(self, path):
        return self._draft_by_path.get(path, self._store + path)

    def _is_remembered_as_missing(self, path):
        return time.monotonic() < self._missing_until.get(path, 0)

    def _upload(self, path):
        if path in self._draft_by_path:
            os.replace(self._draft_by_path.pop(path), self._store + path)

    # Names

    def getattr(self, path, handle=None):
        if self._is_remembered_as_missing(path):
            raise FuseOSError(errno.ENOENT)
        try:
            status = os.lstat(self._locate(path))
        except FileNotFoundError:
            self._missing_until[path] = time.monotonic() + self._memory_s
            raise
        return {field: getattr(status, field) for field in _STAT_FIELDS}

    def readdir(self, path, handle):
        uploaded = [os.path.join(path, name) for name in os.listdir(self._store + path)]
        drafts = [draft for draft in self._draft_by_path if os.path.dirname(draft) == path]
        names = [".", ".."]
        for child in {*uploaded, *drafts}:
            if self._kind != "forgetful":
                self._missing_until.pop(child, None)
            if not self._is_remembered_as_missing(child):
                names.append(os.path.basename(child))
        return names

    def mkdir(self, path, mode):
        if self._kind == "forgetful" and os.path.lexists(self._store + path):
            raise FuseOSError(errno.EEXIST)
        self._missing_until.pop(path, None)
        os.mkdir(self._store + path)

    def rmdir(self, path):
        os.rmdir(self._store + path)

    def unlink(self, path):
        os.unlink(self._locate(path))
        self._draft_by_path.pop(path, None)

    def rename(self, source, target):
        if self._kind == "mountpoint":
            raise FuseOSError(errno.ENOSYS)
        self._upload(source)
        self._missing_until.pop(target, None)
        os.replace(self._store + source, self._store + target)

    def link(self, target, source):
        raise FuseOSError(errno.EPERM)

    def chmod(self, path, mode):
        pass

    def statfs(self, path):
        status = os.statvfs(self._store)
        return {field: getattr(status, field) for field in dir(status) if field.startswith("f_")}

    # Contents

    def create(self, path, mode):
        self._missing_until.pop(path, None)
        handle, self._draft_by_path[path] = tempfile.mkstemp(dir=self._drafts)
        return handle

    def open(self, path, flags):
        return os.open(self._locate(path), flags & os.O_ACCMODE)

    def read(self, path, size, offset, handle):
        return os.pread(handle, size, offset)

    def write(self, path, data, offset, handle):
        return os.pwrite(handle, data, offset)

    def flush(self, path, handle):
        self._upload(path)

    def release(self, path, handle):
        os.close(handle)


def main(kind, store, mount, memory_s):
    with tempfile.TemporaryDirectory(dir=os.path.dirname(store)) as drafts:
        FUSE(
            BucketMount(kind, store, drafts, float(memory_s)),
            mount,
            foreground=True,
            nothreads=True,
            big_writes=True,
            hard_remove=kind == "mountpoint",
            attr_timeout=0,
            entry_timeout=0,
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
