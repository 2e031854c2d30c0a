"""Pipelines of operators and services. The parts that can be used or replaced by themselves are named here."""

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
from runtime.dataflow.packets import Packet as Packet
from runtime.dataflow.packets import StopSignal as StopSignal
from runtime.dataflow.queues import QueueDescriptor as QueueDescriptor
from runtime.dataflow.remote import ActorWrapper as ActorWrapper
from runtime.dataflow.router import Router as Router
from runtime.dataflow.service_calls import ProxyManager as ProxyManager
from runtime.dataflow.service_calls import ServiceCall as ServiceCall
from runtime.dataflow.service_calls import ServiceManager as ServiceManager
from runtime.dataflow.service_task import BaseServiceTask as BaseServiceTask
from runtime.dataflow.tasks import BaseTask as BaseTask
