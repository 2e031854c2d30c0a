"""Start a watcher in a Python that a worker's shell script or command has started.

`worker/wrapped.py` puts this folder on `PYTHONPATH`. This file takes it off again, so neither the
program nor its children see it. Any version of Python may run this, so its syntax stays old.
"""

import os
import sys

_FOLDER = os.path.dirname(os.path.abspath(__file__))
_SPEC_FILE = os.environ.pop("RUNTIME_WATCHED_SPEC", "")
_LEAVES_GAP = os.environ.pop("RUNTIME_HOOK_LEAVES_GAP", "")


def _restore_python_path():
    # type: () -> None
    folders = os.environ.pop("PYTHONPATH", _FOLDER).split(os.pathsep)
    if not _LEAVES_GAP or folders == [_FOLDER]:
        folders = [folder for folder in folders if folder != _FOLDER]
        sys.path[:] = [folder for folder in sys.path if folder != _FOLDER]
    else:
        # Put an empty entry in the place of our folder. Without our folder, a script's
        # `$PYTHONPATH:/x` would have had one, which stands for the working directory.
        folders = ["" if folder == _FOLDER else folder for folder in folders]
        sys.path[:] = [os.getcwd() if folder == _FOLDER else folder for folder in sys.path]
    if folders:
        os.environ["PYTHONPATH"] = os.pathsep.join(folders)


def _start_watching():
    # type: () -> None
    # Put our root on the path only for this import. The package may not be installed for this
    # Python, and the other packages in that folder may not be compatible with it.
    root = os.path.dirname(os.path.dirname(os.path.dirname(_FOLDER)))
    sys.path.insert(0, root)
    try:
        __import__("runtime")
    finally:
        sys.path.remove(root)
    from runtime.worker import wrapped

    wrapped.watch_this_python(_SPEC_FILE)


_restore_python_path()
if _SPEC_FILE and sys.version_info >= (3, 12):
    try:
        _start_watching()
    except Exception:  # noqa: BLE001, S110 - the program must run, and its agent warns the user
        pass

# Import the `sitecustomize` that this file hides. If there is none, the ImportError is fine, since
# `site` expects it.
_THIS_MODULE = sys.modules.pop("sitecustomize")
__import__("sitecustomize")
