"""Imitate as much of vLLM as the plug-in's own code meets, with one real process for each rank.

This says nothing about vLLM's loader. `tests/by_hand/vllm_weights.py` checks the real thing.
"""

import asyncio
import json
import multiprocessing
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

from runtime.integrations.vllm import names, plugin
from runtime.integrations.vllm.rank_weights import RankWeights, UpdateArguments


class Loader:
    """Keeps the first value of each tensor. It skips "unused", and rank 1 fails on "poison"."""

    def __init__(self, rank):
        self.rank = rank
        self.values = {"weight": -1.0}

    def begin(self):
        self.values = {}

    def load(self, batch):
        self.values |= {
            name: tensor.flatten()[0].item() for name, tensor in batch if name != "unused"
        }

    def finish(self):
        if self.rank == 1 and "poison" in self.values:
            raise MemoryError("no room")


class Worker:
    """One rank of an engine."""

    def __init__(self, rank, size, backend=names.BACKEND):
        self.rank = rank
        self.loader = Loader(rank)
        self.weight_transfer_engine = SimpleNamespace(
            weights=RankWeights(self.loader), is_model_asleep=lambda: self.is_asleep
        )
        self.is_asleep = False
        self.vllm_config = SimpleNamespace(
            weight_transfer_config=SimpleNamespace(backend=backend),
            model_config=SimpleNamespace(seed=0, enable_sleep_mode=True),
            parallel_config=SimpleNamespace(world_size=size, enable_eplb=False),
        )

    def start_weight_update(self):
        pass

    def update_weights(self, update_info):
        self.weight_transfer_engine.weights.update(UpdateArguments(**update_info))

    def finish_weight_update(self):
        pass

    def execute_model(self, scheduler_output):
        return self.loader.values["weight"]

    def sleep(self, level):
        self.is_asleep = True
        if level == 2:
            self.loader.values = {"weight": 0.0}

    def wake_up(self, tags):
        self.is_asleep = False

    def run(self, method, args):
        """Return the result of a method, or the text of its error."""
        try:
            return getattr(self, method)(*args)
        except Exception as error:
            return str(error)


setattr(Worker, names.WORKER_METHOD, plugin.answer_request)


def serve_rank(rank, size, connection):
    worker = Worker(rank, size)
    while True:
        connection.send(worker.run(*connection.recv()))


class Llm:
    """An `LLM` whose ranks are started by these methods of multiprocessing."""

    def __init__(self, *start_methods):
        self.events = []
        self.label = "default"
        self.processes = []
        self._connections = []
        self.llm_engine = SimpleNamespace(
            has_unfinished_requests=lambda: False, reset_encoder_cache=lambda: None
        )
        for rank, start_method in enumerate(start_methods):
            ours, theirs = multiprocessing.Pipe()
            process = multiprocessing.get_context(start_method).Process(
                target=serve_rank, args=(rank, len(start_methods), theirs), daemon=True
            )
            process.start()
            self.processes.append(process)
            self._connections.append(ours)

    def collective_rpc(self, method, args=()):
        for connection in self._connections:
            connection.send((method, args))
        return [connection.recv() for connection in self._connections]

    def wake_up(self, tags):
        self.events.append(f"wake {tags[0] if tags else 'all'}")
        self.collective_rpc("wake_up", [tags])

    def reset_prefix_cache(self, reset_running_requests, reset_connector):
        self.events.append("reset")
        return True

    def update_weight_version(self, label):
        self.label = label


class InProcessLlm(Llm):
    """An `LLM` that runs its rank in this process, as under `external_launcher`."""

    def __init__(self, worker):
        super().__init__()
        self._worker = worker

    def collective_rpc(self, method, args=()):
        return [self._worker.run(method, args)]


class AsyncLlm:
    """An `AsyncLLM` on the ranks of `llm`, which claims to have `rank_count` of them."""

    def __init__(self, llm, rank_count):
        self.llm = llm
        self.paused = False
        parallel_config = SimpleNamespace(world_size_across_dp=rank_count)
        self.vllm_config = SimpleNamespace(parallel_config=parallel_config)

    async def collective_rpc(self, method, args):
        return self.llm.collective_rpc(method, args)

    async def is_paused(self):
        return self.paused

    async def sleep(self, level, mode):
        self.llm.events.append(f"sleep {level} {mode}")

    async def pause_generation(self, mode, clear_cache):
        self.llm.events.append(f"pause {mode}")

    async def wake_up(self, tags):
        self.llm.events.append(f"wake {tags[0] if tags else 'all'}")

    async def update_weight_version(self, label):
        self.llm.label = label


def pass_through(middleware, path):
    """Return the path that an ASGI middleware hands to its application, or None if it refuses."""
    passed_paths = []

    async def application(scope, receive, send):
        passed_paths.append(scope["path"])

    async def ignore_answer(message):
        pass

    asyncio.run(middleware(application)({"type": "http", "path": path}, None, ignore_answer))
    return passed_paths[0] if passed_paths else None


def serve_http(llm, port=0, middleware=None):
    """Serve the routes of `vllm serve` for the ranks of `llm` on a thread, and return the URL."""

    class Handler(BaseHTTPRequestHandler):
        def parse_request(self):
            is_valid = super().parse_request()
            if is_valid and middleware:
                self.path = pass_through(middleware, self.path)
                if self.path is None:
                    self.send_error(403)
                    return False
            return is_valid

        def do_GET(self):
            answers = {
                "/health": {},
                "/weight_info": {"weight_version": llm.label},
                "/is_paused": {"is_paused": False},
                "/get_world_size": {"world_size": len(llm.processes)},
            }
            self.answer(answers.get(self.path))

        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.path == "/collective_rpc":
                self.answer({"results": llm.collective_rpc(body["method"], body["args"])})
            elif self.path == "/update_weight_version":
                llm.label = body["new_version"]
                self.answer({})
            elif self.path.startswith(("/sleep", "/pause", "/wake_up")):
                llm.events.append(self.path)
                self.answer({})
            else:
                self.answer(None)

        def answer(self, value):
            self.send_response(404 if value is None else 200)
            self.end_headers()
            self.wfile.write(json.dumps(value).encode())

        def log_message(self, *_):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"
