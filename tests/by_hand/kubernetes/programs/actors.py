"""A program for Ray, with one actor on each of two GPUs."""

import socket

import ray


@ray.remote(num_gpus=1)
class Engine:
    def get_host(self) -> str:
        return socket.gethostname()


ray.init()
engines = [Engine.remote() for _ in range(2)]
hosts = ray.get([engine.get_host.remote() for engine in engines])
print("engines on", *sorted(hosts))
