"""Save and restore checkpoints. A step holds either bytes, or a state with tensors.

Begin with `manager.py`, which has the public class.

    for users          manager; dcp (for torch.distributed.checkpoint); latest (the job's newest);
                       commands (the command line), with export, safetensors_files and output;
                       random_state (the generators, as an object for a state)
    both kinds         catalog lists and reads the steps, retention decides which stay, layout
                       names their files, and role_folders keeps two roles apart. agreement checks
                       that the ranks find the same step, in a gang through job_store. claims
                       gives a folder to one living job
    bytes              series writes and reads them, through compress
    saving a state     snapshot lays it out, and lone_shards checks what one rank saves alone.
                       staging copies it into shared memory, which memory.py keeps. The writer
                       process stores it as blobs, and manifests commits the step. A held step
                       goes to a writer only when the ranks have ended
                       (`agent/checkpoints/saves.py`), and divergence keeps one with NaN from being
                       written
    saves in progress  background_saves (of this process), earlier_saves (of dead trainers),
                       identity (which rank this process is)
    a saved step       index reads its nodes, summaries says which ranks hold which chunks,
                       coverage assembles those, and saved shows it all
    restoring it       restoring walks the state, with objects, optimizers and positions. filling
                       plans its tensors: sources chooses their chunks, conversion and aliases
                       check them, reading copies them, and devices brings them to GPUs.
                       namesakes finds pipeline stages that could be taken for each other, and
                       settings what the script builds differently now. draws notices a state
                       that lacks the random generators

For both directions, `tensors.py` finds what is stored of a tensor, and `quantized_state.py` takes
the tensor subclasses of an optimizer apart and puts them together. `stale_copies.py` notices a
copy that stands in a state in place of what is being trained.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import LazyExports

if TYPE_CHECKING:
    from runtime.checkpoint.latest import RecoveryInfo as RecoveryInfo
    from runtime.checkpoint.latest import latest_checkpoint as latest_checkpoint
    from runtime.checkpoint.latest import latest_checkpoint_async as latest_checkpoint_async
    from runtime.checkpoint.latest import notify_checkpoint as notify_checkpoint
    from runtime.checkpoint.latest import notify_checkpoint_async as notify_checkpoint_async
    from runtime.checkpoint.manager import CheckpointManager as CheckpointManager
    from runtime.checkpoint.random_state import RandomState as RandomState
    from runtime.checkpoint.save.staging import SaveHandle as SaveHandle
    from runtime.storage.backends import LocalBackend as LocalBackend
    from runtime.storage.backends import S3Backend as S3Backend
    from runtime.storage.backends import StorageBackend as StorageBackend

_EXPORTS = LazyExports(
    __name__,
    {
        "runtime.checkpoint.latest": [
            "RecoveryInfo",
            "latest_checkpoint",
            "latest_checkpoint_async",
            "notify_checkpoint",
            "notify_checkpoint_async",
        ],
        "runtime.checkpoint.manager": ["CheckpointManager"],
        "runtime.checkpoint.random_state": ["RandomState"],
        "runtime.checkpoint.save.staging": ["SaveHandle"],
        "runtime.storage.backends": ["LocalBackend", "S3Backend", "StorageBackend"],
    },
)
__all__ = _EXPORTS.names
__dir__ = _EXPORTS.list_names
if not TYPE_CHECKING:
    __getattr__ = _EXPORTS.find
