"""The beginning of programs that start jobs."""

PRELUDE = """
import asyncio, os, signal, sys, threading, time
from dataclasses import dataclass
from pytest import raises
import runtime
from runtime import DataQueue, JobBuilder, RoleGroup, current_worker, rpc

class Service:
    @rpc
    def do(self, work, *args):
        return work(*args)

    @rpc
    def pid(self):
        return os.getpid()

def until(condition):
    while not condition():
        time.sleep(0.02)

SERVICE = JobBuilder().role("s").run(Service).total(2).restart(max=0).build()
"""
