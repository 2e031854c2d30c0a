"""Let a simulated map write its files without threads, and without waiting for the disk."""

from concurrent import futures

from runtime.storage.files import FileSystem


class InlineExecutor(futures.Executor):
    def submit(self, function, /, *args):
        future = futures.Future()
        future.set_result(function(*args))
        return future


class UnsyncedFiles(FileSystem):
    """Spares the test the disk's time. A kill loses nothing that is in the page cache."""

    def fsync(self, fd):
        pass

    def sync_directory(self, path):
        pass
