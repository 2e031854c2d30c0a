"""Save and restore checkpoints. A step holds either bytes, or a state with tensors.

Begin with `manager.py`, which has the public class. `docs/checkpoint-format.md` has the formats.

    for users          manager; dcp (for torch.distributed.checkpoint); latest (the job's newest);
                       commands (the command line), with export, safetensors_files and output
    both kinds         catalog lists and reads the steps, retention decides which stay, layout
                       names their files, and role_folders keeps two roles apart
    bytes              series writes and reads them, through compress
    saving a state     snapshot lays it out, and lone_shards checks what one rank saves alone.
                       staging copies it into shared memory, within the memory_budget. The writer
                       process stores it as blobs, and manifests commits the step
    saves in progress  background_saves (of this process), earlier_saves (of dead trainers),
                       identity (which rank this process is)
    a saved step       index reads its nodes, coverage assembles chunks, and saved shows both
    restoring it       restoring walks the state, with objects, optimizers and positions. filling
                       plans its tensors: sources chooses their chunks, conversion and aliases
                       check them, reading copies them, and devices brings them to GPUs

`tensors.py` finds the plain memory behind a tensor, for both directions.
"""
