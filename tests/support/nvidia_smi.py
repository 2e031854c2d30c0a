"""A script that stands in for `nvidia-smi`."""

from __future__ import annotations

# It prints the files "gpu" and "compute-apps" beside it. The fields and the notation are those of
# `nvidia-smi --help-query-gpu` and `--help-query-compute-apps`.
NVIDIA_SMI = """#!/bin/sh
cd "$(dirname "$0")"
if [ -e hang ]; then touch "hanging.$$"; exec sleep 600; fi
[ "$2" = --format=csv,noheader,nounits ] || exit 2
case "$1" in
    --query-gpu=index,uuid,utilization.gpu,memory.used,memory.total,name) cat gpu ;;
    --query-compute-apps=pid,gpu_uuid,used_gpu_memory) cat compute-apps ;;
    *) exit 2 ;;
esac
"""
