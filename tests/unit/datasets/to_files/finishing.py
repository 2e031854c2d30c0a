"""Finish the inputs of a map without any worker."""

from runtime.datasets.map_source import MapSource
from runtime.datasets.to_files.output import OutputFolder
from runtime.storage.folder import FolderStore


def finish_all(folder, dataset):
    """Check the finished inputs of a dataset, and finish the others one by one."""
    output = OutputFolder(FolderStore(folder), MapSource(dataset, None))
    output.check_inputs()
    positions = range(output.ledger.position, len(dataset))
    for position in positions:
        output.inputs.read(0, [position])
    output.commit(dict.fromkeys(positions, b""))
