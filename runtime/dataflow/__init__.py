"""Run pipelines of operators and services, on threads or in the processes of a job.

Begin with `environment.py`, where a program describes a pipeline, and then read `dispatcher.py`,
which runs it.

An *operator* is one step of the pipeline, and a *service* is an object that operators call. Both
are *nodes* of the graph. A node has one or more *replicas*, and a *task* runs one replica. A
*packet* is an item together with the key and the strategy that route it.

The names below are the parts that a program can use or replace one by one.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import export_lazily

if TYPE_CHECKING:
    from runtime.dataflow.connection import Connection as Connection
    from runtime.dataflow.contexts import BaseRuntimeContext as BaseRuntimeContext
    from runtime.dataflow.contexts import ServiceContext as ServiceContext
    from runtime.dataflow.contexts import TaskContext as TaskContext
    from runtime.dataflow.dispatcher import Dispatcher as Dispatcher
    from runtime.dataflow.dispatcher import JobManager as JobManager
    from runtime.dataflow.dispatcher import Result as Result
    from runtime.dataflow.environment import Environment as Environment
    from runtime.dataflow.environment import LocalEnvironment as LocalEnvironment
    from runtime.dataflow.factory import TaskFactory as TaskFactory
    from runtime.dataflow.graph import ExecutionGraph as ExecutionGraph
    from runtime.dataflow.graph import Stream as Stream
    from runtime.dataflow.operator_task import BaseTask as BaseTask
    from runtime.dataflow.packets import Packet as Packet
    from runtime.dataflow.packets import StopSignal as StopSignal
    from runtime.dataflow.queues import QueueDescriptor as QueueDescriptor
    from runtime.dataflow.remote import ActorWrapper as ActorWrapper
    from runtime.dataflow.router import Router as Router
    from runtime.dataflow.service_calls import ProxyManager as ProxyManager
    from runtime.dataflow.service_calls import ServiceCall as ServiceCall
    from runtime.dataflow.service_calls import ServiceManager as ServiceManager
    from runtime.dataflow.service_task import BaseServiceTask as BaseServiceTask

__all__ = export_lazily(__name__)
