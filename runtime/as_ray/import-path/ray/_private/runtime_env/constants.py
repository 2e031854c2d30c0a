"""Name the variable in which `ray job submit` describes a job."""

from runtime.as_ray import refusals

__getattr__ = refusals.make_missing_attribute_hook(__name__)

RAY_JOB_CONFIG_JSON_ENV_VAR = "RAY_JOB_CONFIG_JSON_ENV_VAR"
