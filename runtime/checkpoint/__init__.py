"""Save and restore checkpoints. A step holds either bytes, or a state with tensors.

Begin with `manager.py`, which has the public class.

A *state* is the nested tensors, objects and plain data that `save` takes. The *catalog* is the list
of all steps on one path, of both kinds. A *claim* is the file `.job`, by which a living job owns a
folder. The *generation* is a number that grows when a job goes back to an earlier step.
It orders the saves. The *latest* step is the one that was saved last.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import export_lazily

if TYPE_CHECKING:
    from runtime.checkpoint.latest import RecoveryInfo as RecoveryInfo
    from runtime.checkpoint.latest import latest_checkpoint as latest_checkpoint
    from runtime.checkpoint.latest import latest_checkpoint_async as latest_checkpoint_async
    from runtime.checkpoint.latest import notify_checkpoint as notify_checkpoint
    from runtime.checkpoint.latest import notify_checkpoint_async as notify_checkpoint_async
    from runtime.checkpoint.manager import CheckpointManager as CheckpointManager
    from runtime.checkpoint.random_state import RandomState as RandomState
    from runtime.checkpoint.save.handles import SaveHandle as SaveHandle
    from runtime.storage.backends import LocalBackend as LocalBackend
    from runtime.storage.backends import S3Backend as S3Backend
    from runtime.storage.backends import StorageBackend as StorageBackend

__all__ = export_lazily(__name__)
