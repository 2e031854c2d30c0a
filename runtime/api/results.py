"""Fetch the files in which `worker/result_file.py` has kept the results of a role."""

from __future__ import annotations

import pickle
from collections import defaultdict
from typing import Any

from runtime.errors import RuntimeFault
from runtime.launcher.admin import log_client
from runtime.status.logfiles import LogPiece, LogQuery
from runtime.status.records import JobRecord
from runtime.wire import codec
from runtime.worker.result_file import FILE_NAME, StoredResult


async def fetch_results(job: JobRecord, role: str) -> dict[int, Any]:
    """Return by rank what the last attempt of each worker of an ended job's role has returned."""
    files = defaultdict[tuple[int, int], bytearray](bytearray)
    problems = []

    async def collect(host: str, piece: LogPiece | RuntimeFault) -> None:
        if isinstance(piece, RuntimeFault):
            problems.append(f"{host}: {piece}")
        else:
            files[piece.rank, piece.attempt] += piece.data

    await log_client.read_logs(job, LogQuery(role, streams=(FILE_NAME,), lines=None), collect)
    last_files = {rank: content for (rank, _), content in sorted(files.items())}

    def load(rank: int) -> StoredResult:
        if rank not in last_files:
            reason = "it runs a script, or it has exited or was stopped before it returned"
            raise RuntimeFault(f"{role}-{rank} has left no result: {'; '.join(problems) or reason}")
        return StoredResult(*pickle.loads(last_files[rank]))

    results = {}
    # Take the number of ranks from rank 0, since an elastic role may have changed its size.
    for rank in range(load(0).world_size):
        _, parts, problem = load(rank)
        if problem:
            raise RuntimeFault(f"the result of {role}-{rank} cannot be sent: {problem}")
        buffers = [bytearray(part) for part in parts[1:]]
        results[rank] = codec.decode(parts[0], buffers) if parts else None
    return results
